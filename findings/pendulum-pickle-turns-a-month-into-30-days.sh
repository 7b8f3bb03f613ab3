#!/usr/bin/env bash
# Pendulum 3.3.0: the pickle of a duration of one month gives 30 days, and the copy compares equal to the original.
# A time in the repeated hour of autumn loses its `fold`, so its copy is one hour earlier.
#
# Seen: 2025-03-01 2025-03-03; 2025-10-26 02:30:00+01:00 2025-10-26 02:30:00+02:00
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile pendulum==3.3.0
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import pendulum

month = pendulum.duration(months=1)
time = pendulum.datetime(2025, 10, 26, 1, 30).in_tz("Europe/Paris")
copied_month, copied_time = pickle.loads(pickle.dumps((month, time)))
start = pendulum.date(2025, 2, 1)
print(f"{start + month} {start + copied_month}; {time} {copied_time}")
assert month == copied_month and start + month != start + copied_month, "Changed"
assert time.timestamp() - copied_time.timestamp() == 3600, "Changed"
PYTHON
