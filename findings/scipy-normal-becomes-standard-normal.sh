#!/usr/bin/env bash
# SciPy 1.17.1: a pickled `stats.Normal(mu=100, sigma=15)` arrives as the standard normal distribution, without an
# error. pickle calls `Normal.__new__` without arguments, which returns a `StandardNormal`. `copy.deepcopy` has the same
# fault.
#
# Seen: mean of the original: 100.0; pickle: 0.0; deepcopy: 0.0
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile scipy==1.17.1 numpy==2.4.6
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import copy
import pickle

from scipy import stats

normal = stats.Normal(mu=100, sigma=15)
pickled, copied = pickle.loads(pickle.dumps(normal)), copy.deepcopy(normal)
print(f"mean of the original: {normal.mean()}; pickle: {pickled.mean()}; deepcopy: {copied.mean()}")
assert normal.mean() == 100 and pickled.mean() == copied.mean() == 0, "Changed"
PYTHON
