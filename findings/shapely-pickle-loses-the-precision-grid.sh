#!/usr/bin/env bash
# Shapely 2.2.0: a geometry from `set_precision` keeps its grid, and later operations round to it. The pickle loses the
# grid. The copy compares equal to the original, but its intersections have other coordinates and areas.
#
# Seen: original: grid 1.0, area 20.0; copy: grid 0.0, area 19.6875
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile shapely==2.2.0 numpy==2.4.6
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import shapely

shapes = [
    shapely.set_precision(shapely.Polygon(corners), 1)
    for corners in ([(0, 0), (10, 0), (0, 7)], [(0, 0), (10, 0), (10, 9)])
]
copies = pickle.loads(pickle.dumps(shapes))
grids = shapely.get_precision([shapes[0], copies[0]]).tolist()
areas = [shapely.intersection(*pair).area for pair in (shapes, copies)]
print(f"original: grid {grids[0]}, area {areas[0]}; copy: grid {grids[1]}, area {areas[1]}")
assert copies == shapes and grids == [1, 0] and areas[0] != areas[1], "Changed"
PYTHON
