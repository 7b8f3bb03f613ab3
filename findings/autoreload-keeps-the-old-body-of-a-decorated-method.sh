#!/usr/bin/env bash
# With `%autoreload 2`, IPython 9.18.1 brings an edit of a function, of a decorated function and of a method. But a
# decorated method, such as one with `@torch.no_grad()`, silently keeps its old body, even in a new instance. IPython
# patches the decorator's wrapper in place, and keeps the old function in the wrapper's closure.
#
# Seen: decorated function: new; method: new; decorated method: old
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check ipython==9.18.1
cd "$folder"
IPYTHONDIR="$folder" venv/bin/python - <<'PYTHON'
import os
import time
from pathlib import Path

from IPython.core.interactiveshell import InteractiveShell

SOURCE = """
import functools

def logged(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments)
    return wrapper

@logged
def function():
    return "old"

class Model:
    def plain(self):
        return "old"

    @logged
    def decorated(self):
        return "old"
"""
file = Path("layers.py")
file.write_text(SOURCE)
shell = InteractiveShell.instance()
shell.run_cell("import layers\n%load_ext autoreload\n%autoreload 2")
shell.run_cell("pass")
file.write_text(SOURCE.replace("old", "new"))
os.utime(file, (time.time() + 10,) * 2)
shell.run_cell("seen = layers.function(), layers.Model().plain(), layers.Model().decorated()")
seen = shell.user_ns["seen"]
print("decorated function: {}; method: {}; decorated method: {}".format(*seen))
assert seen == ("new", "new", "old"), "Changed"
PYTHON
