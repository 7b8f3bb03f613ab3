"""Runs a worker in a new interpreter, on macOS or for environment variables that an interpreter reads at its start.

The standard input is a line of JSON with the parameters of `process.main`.
"""

from __future__ import annotations

import gc
import json
import os
import sys

from rustray import serialization
from rustray.system.processes import set_process_name
from rustray.worker import process

if __name__ == "__main__":
    settings = json.loads(sys.stdin.buffer.readline())
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)
    os.set_inheritable(settings["fd"], False)
    serialization.preload()
    set_process_name("rustray-worker")
    gc.enable()
    process.main(**settings)
