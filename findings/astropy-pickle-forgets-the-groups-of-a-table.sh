#!/usr/bin/env bash
# astropy 8.0.3: the pickle of a table from `group_by` loses the groups. The copy has the same rows, but they form one
# group. So `groups.aggregate` returns a single row, without an error or a warning, and also aggregates the key.
#
# Seen: original: [[1, 15.0], [3, 40.0]]; copy: [[2.0, 27.5]]
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile astropy==8.0.3 numpy==2.4.6
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import numpy as np
from astropy.table import Table

grouped = Table({"star": [1, 3, 1, 3], "flux": [10.0, 30.0, 20.0, 50.0]}).group_by("star")
copy = pickle.loads(pickle.dumps(grouped))
means = [list(map(list, table.groups.aggregate(np.mean).as_array().tolist())) for table in (grouped, copy)]
print(f"original: {means[0]}; copy: {means[1]}")
assert (copy == grouped).all() and means == [[[1, 15.0], [3, 40.0]], [[2.0, 27.5]]], "Changed"
PYTHON
