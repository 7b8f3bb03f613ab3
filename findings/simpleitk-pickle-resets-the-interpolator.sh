#!/usr/bin/env bash
# SimpleITK 2.6.0 pickles a DisplacementFieldTransform without its interpolator. The copy interpolates linearly, so it
# moves points to other places, without a warning.
#
# Seen: the original moves (1.25, 1.25) to (2.25, 2.25), and the copy to (1.8125, 1.8125)
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check SimpleITK==2.6.0
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import SimpleITK as sitk

field = sitk.Image([4, 4], sitk.sitkVectorFloat64)
field[1, 1] = (1.0, 1.0)
original = sitk.DisplacementFieldTransform(field)
original.SetInterpolator(sitk.sitkNearestNeighbor)
copy = pickle.loads(pickle.dumps(original))
points = [each.TransformPoint((1.25, 1.25)) for each in (original, copy)]
print(*points)
assert points == [(2.25, 2.25), (1.8125, 1.8125)], "Changed"
PYTHON
