#!/usr/bin/env bash
# NumPy 2.4.6: a row of an array with fields takes assignments. Its unpickled copy claims to be writable, too. But it
# ignores each assignment, without an error.
#
# Seen: after row["a"] = 5, the original has 5, and the copy has 0
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check numpy==2.4.6
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import numpy as np

original = np.zeros(2, [("a", "i8"), ("b", "f8")])[0]
copy = pickle.loads(pickle.dumps(original))
original["a"] = copy["a"] = 5
print(original["a"], copy["a"], copy.flags.writeable)
assert (original["a"], copy["a"], copy.flags.writeable) == (5, 0, True), "Changed"
PYTHON
