#!/usr/bin/env bash
# mpmath 1.4.1: unpickling rounds a number to the present precision, although the pickle has all digits. So a result
# of `workdps(40)` comes back from another process with 16 right digits. mpmath 1.3.0 keeps all digits.
#
# Seen: 0.3333333333333333148296162562473909929395
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile mpmath==1.4.1
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

from mpmath import mp

with mp.workdps(40):
    third = mp.mpf(1) / 3
data = pickle.dumps(third)
copy = pickle.loads(data)
mp.dps = 40
print(copy)
assert copy != third and pickle.loads(data) == third, "Changed"
PYTHON
