#!/usr/bin/env bash
# pyAgrum 3.3.1 numbers the nodes of a Bayesian network anew when it loads a pickle. After a node was erased, an id
# from the original names another variable in the copy.
#
# Seen: node 1 is b in the original, and c in the copy
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check pyagrum==3.3.1
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import pyagrum

original = pyagrum.fastBN("a->b;c->a")
original.erase("a")
copy = pickle.loads(pickle.dumps(original))
names = [each.variable(1).name() for each in (original, copy)]
print("node 1:", *names)
assert names == ["b", "c"], "Changed"
PYTHON
