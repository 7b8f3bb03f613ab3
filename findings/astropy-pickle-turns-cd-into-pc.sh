#!/usr/bin/env bash
# astropy 8.0.3 pickles a WCS as a FITS header, and that header has the matrix CD as PC. The copy computes the same
# coordinates. But it has no `wcs.cd`, so code that asks `has_cd()` or reads CD1_1 takes another path.
#
# Seen: has_cd() is True for the original, and False for the copy
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check astropy==8.0.3
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

from astropy.wcs import WCS

original = WCS(naxis=2)
original.wcs.ctype = ["RA---TAN", "DEC--TAN"]
original.wcs.cd = [[1e-3, 2e-4], [-2e-4, 1e-3]]
copy = pickle.loads(pickle.dumps(original))
print("has_cd():", original.wcs.has_cd(), copy.wcs.has_cd())
assert original.wcs.has_cd() and not copy.wcs.has_cd() and copy.wcs.has_pc(), "Changed"
PYTHON
