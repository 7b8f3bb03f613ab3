#!/usr/bin/env bash
# Pillow 13.0.0: `quantize()` of an RGBA image returns an image whose palette has an alpha channel. Its pickle has only
# the red, green and blue of the palette, so transparent pixels become opaque. `Image.copy()` keeps them.
#
# Seen: original: (255, 0, 0, 64); copy(): (255, 0, 0, 64); pickle: (255, 0, 0, 255)
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile pillow==13.0.0
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import pickle

from PIL import Image

image = Image.new("RGBA", (4, 4), (255, 0, 0, 64)).quantize()
original, copied, pickled = (
    each.convert("RGBA").getpixel((0, 0)) for each in (image, image.copy(), pickle.loads(pickle.dumps(image)))
)
print(f"original: {original}; copy(): {copied}; pickle: {pickled}")
assert original[3] == copied[3] == 64 and pickled[3] == 255, "Changed"
PYTHON
