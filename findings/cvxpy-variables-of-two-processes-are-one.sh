#!/usr/bin/env bash
# CVXPY 1.10.0 identifies a variable by a number that each process counts from 1. A variable that was pickled in another
# process can have the number of a local variable. A problem with both treats them as one, and reports a wrong optimum
# as "optimal".
#
# Seen: minimum of x + y with x >= 1 and y >= 5: (6, 'optimal'); with y from another process: (10, 'optimal')
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile cvxpy==1.10.0 numpy==2.4.6 scipy==1.17.1
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import pickle
import subprocess
import sys

import cvxpy

program = "import cvxpy, pickle, sys; pickle.dump(cvxpy.Variable(), sys.stdout.buffer)"
x = cvxpy.Variable()
received = pickle.loads(subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout)
results = []
for y in (cvxpy.Variable(), received):
    problem = cvxpy.Problem(cvxpy.Minimize(x + y), [x >= 1, y >= 5])
    results.append((round(problem.solve()), problem.status))
print(f"minimum of x + y with x >= 1 and y >= 5: {results[0]}; with y from another process: {results[1]}")
assert results == [(6, "optimal"), (10, "optimal")], "Changed"
PYTHON
