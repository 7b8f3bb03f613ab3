"""Runs a worker in a new interpreter, on macOS or for environment variables that an interpreter reads at its start.

The standard input is a line of JSON with the node's build and the parameters of `process.main`.
"""

import gc
import json
import os
import socket
import sys

import rustray._pickling as serialization
from rustray._base.system.processes import set_process_title
from rustray._base.wire.builds import BUILD, FOLDER
from rustray._base.wire.frames import Connection
from rustray._base.wire.messages.client_node import SetupFailed
from rustray._base.wire.messages.directions import NodeToClient
from rustray._worker import process

if __name__ == "__main__":
    settings = json.loads(sys.stdin.buffer.readline())
    if settings.pop("build") != BUILD:
        reason = f"the files in {FOLDER} are another build of RustRay than the node has loaded. Restart the cluster."
        Connection(socket.socket(fileno=settings["fd"]), NodeToClient).send_to_any_build(SetupFailed(reason))
        sys.exit(reason)
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)
    os.set_inheritable(settings["fd"], False)
    serialization.preload()
    set_process_title("rustray-worker")
    gc.enable()
    process.main(**settings)
