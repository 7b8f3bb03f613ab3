#!/usr/bin/env bash
# unyt 3.2.0 recognises an angle by the identity of a SymPy symbol. A pickle creates an equal symbol, but not the same one.
# The copy still prints as degrees, but NumPy's trigonometric functions take its number as radians.
#
# Seen: the sine of 90 degrees is 1.0, and 0.894 for the copy
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check unyt==3.2.0 sympy==1.14.0
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import numpy as np
import unyt

original = 90 * unyt.degree
copy = pickle.loads(pickle.dumps(original))
print(copy, np.sin(original), np.sin(copy))
assert np.sin(original) == 1 and np.isclose(float(np.sin(copy)), np.sin(90)), "Changed"
PYTHON
