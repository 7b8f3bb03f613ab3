#!/usr/bin/env bash
# ObsPy 1.5.2: after a pickle, `preferred_magnitude()` of each event is None, although the event has the magnitude and
# its id. The fault is hidden while the original catalog exists in the same process.
#
# Seen: beside the original: [4.4, 4.3, 3.0]; alone: [None, None, None]
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile obspy==1.5.2 numpy==2.4.6
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import gc
import pickle

import obspy


def magnitudes(data):
    return [getattr(event.preferred_magnitude(), "mag", None) for event in pickle.loads(data)]


catalog = obspy.read_events()
data = pickle.dumps(catalog)
beside = magnitudes(data)
del catalog
gc.collect()
alone = magnitudes(data)
print(f"beside the original: {beside}; alone: {alone}")
assert beside == [4.4, 4.3, 3.0] and alone == [None] * 3, "Changed"
PYTHON
