#!/usr/bin/env bash
# Python 3.15.1: `lazy from params import K` reads K at its first use only if `params` is not imported yet. Otherwise
# it reads K at once. So two modules with the same source get different values, depending on the order of imports.
# A worker process often has another order than its program. micromamba installs this Python.
#
# Seen after `params.K = 5`: the module from before `import params` has 5, and the module from after it has 1
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
micromamba create -y -q -p "$folder/python" -c conda-forge python=3.15.1 >/dev/null
cd "$folder"
echo "K = 1" >params.py
printf 'lazy from params import K\ndef read(): return K\n' | tee before.py >after.py
python/bin/python - <<'PYTHON'
import before
import params
import after

params.K = 5
print(f"before: {before.read()}, after: {after.read()}")
assert (before.read(), after.read()) == (5, 1), "Changed"
PYTHON
