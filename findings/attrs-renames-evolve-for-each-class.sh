#!/usr/bin/env bash
# On Python 3.13 or newer, attrs 26.1.0 uses its public function `evolve` as the `__replace__` of each class. It also gives
# this one function the name and the module of the latest class. pickle then cannot find it, so multiprocessing cannot send it.
# If PYTHON or python3 is older, micromamba installs Python 3.14.
#
# Seen with Python 3.14: `attrs.evolve` is called __main__.Point.evolve, and pickle raises PicklingError
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python=${PYTHON:-python3}
if ! "$python" -c 'import sys; sys.exit(sys.version_info < (3, 13))'; then
    micromamba create -y -q -p "$folder/python" -c conda-forge python=3.14 >/dev/null
    python=$folder/python/bin/python
fi
"$python" -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check attrs==26.1.0
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

import attrs


@attrs.define
class Point:
    x: int


name = f"{attrs.evolve.__module__}.{attrs.evolve.__qualname__}"
assert name == "__main__.Point.evolve", "Changed"
try:
    pickle.dumps(attrs.evolve)
except pickle.PicklingError as error:
    print(name, error)
else:
    raise AssertionError("Changed")
PYTHON
