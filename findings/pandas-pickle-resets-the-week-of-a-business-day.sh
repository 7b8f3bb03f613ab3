#!/usr/bin/env bash
# pandas 3.1.2: a `CustomBusinessDay` from a NumPy calendar has the week from Monday to Friday after a pickle.
# The copy compares equal to the original, but gives other dates.
#
# Seen: after Thursday, original: Sunday; copy: Friday
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile pandas==3.1.2 numpy==2.4.6
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import numpy as np
import pandas as pd

day = pd.offsets.CustomBusinessDay(calendar=np.busdaycalendar("Sun Mon Tue Wed Thu"))
copy = pickle.loads(pickle.dumps(day))
names = [(pd.Timestamp("2024-01-04") + offset).day_name() for offset in (day, copy)]
print(f"after Thursday, original: {names[0]}; copy: {names[1]}")
assert copy == day and names == ["Sunday", "Friday"], "Changed"
PYTHON
