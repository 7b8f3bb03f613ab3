#!/usr/bin/env bash
# Stim 1.16.0 pickles a circuit as its text, which has six digits for each probability. So the copy is another circuit.
#
# Seen: 0.123456789 becomes 0.123457
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check stim==1.16.0
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import stim

original = stim.Circuit("X_ERROR(0.123456789) 0")
copy = pickle.loads(pickle.dumps(original))
print(original[0].gate_args_copy(), copy[0].gate_args_copy())
assert copy != original and copy[0].gate_args_copy() == [0.123457], "Changed"
PYTHON
