#!/usr/bin/env bash
# SymPy 1.14.0 evaluates an expression again when it is unpickled. The result of `factor(2*x + 2*y)` arrives expanded,
# and is not equal to the original under `==`. The mathematical value is the same, but code that reads the factors gets
# other `args`.
#
# Seen: original: 2*(x + y); copy: 2*x + 2*y; equal: False
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile sympy==1.14.0 mpmath==1.3.0
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import sympy

x, y = sympy.symbols("x y")
factored = sympy.factor(2 * x + 2 * y)
copy = pickle.loads(pickle.dumps(factored))
print(f"original: {factored}; copy: {copy}; equal: {copy == factored}")
assert factored.is_Mul and copy.is_Add and copy != factored, "Changed"
PYTHON
