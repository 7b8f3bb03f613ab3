#!/usr/bin/env bash
# Cantera 3.2.0: a pickled `Solution` forgets `basis = "molar"`. The copy has the same state, but properties such as
# `cp`, `h` and `density` are per kilogram instead of per kilomole. There is no error or warning.
#
# Seen: original: molar, cp = 29388; copy: mass, cp = 918
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile cantera==3.2.0 numpy==2.4.6
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import cantera

gas = cantera.Solution("h2o2.yaml")
gas.TPX = 300, cantera.one_atm, "O2:1"
gas.basis = "molar"
copy = pickle.loads(pickle.dumps(gas))
print(f"original: {gas.basis}, cp = {gas.cp:.0f}; copy: {copy.basis}, cp = {copy.cp:.0f}")
assert (gas.basis, copy.basis) == ("molar", "mass") and gas.cp > 30 * copy.cp, "Changed"
PYTHON
