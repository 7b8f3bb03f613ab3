"""Writes the failed runs and the cache of a release. Later versions must resume these runs, or say why they cannot.

    python - tests/data_folders/loops/VERSION.zip < tests/data_folders/loops/write.py

The archive also has the cells, which the test runs again. Each value shows whether it is "old" or was computed again.
"""

import contextlib
import json
import os
import sys
import tempfile
import zipfile
from pathlib import Path

import rustray
from tests.support.notebook import Notebook

# Resume compares the working directory. A single worker ends all other elements before the last one fails.
START = "%cd /\n%load_ext rustray\nimport rustray, numpy as np\n%rustray init --new --num-cpus 1"
CELLS = {
    "map": """
def fit(n):
    return "old", 6 // n
rows = list(rustray.map(fit, [2, 1, 0], name="map", resume=True))
""",
    "writes": """%%remote --map --name writes --resume
rows, a, total = [], np.zeros((3, 2)), 0
for n in [2, 1, 0]:
    y = 6 // n
    u = np.full(2, y)
    a[n] = u
    u += 1
    total += y
    row = "old", y
    rows.append(row)
""",
    "ordered": """%%remote --map --name ordered --resume
rows, best = [], 0
for n in [2, 1, 0]:
    y = 6 // n
    row = "old", y
    rows.append(row)
    if y > best:
        best = y
""",
    "assigned": """%%remote --map --name assigned --resume
rows, a, best = [], np.zeros(3), 0
for n in [2, 1, 0]:
    y = 6 // n
    a[n] = y
    row = "old", y
    rows.append(row)
    if y > best:
        best = y
""",
    "cached_map": "rows = list(rustray.map(lambda n: n + 1, [1, 2], cache=True))",
    "cached_cell": "%%remote --cache\nrows = [2, 3]",
    "cached_loop": "%%remote --map --cache\nrows = []\nfor n in [1, 2]:\n    rows.append(n + 1)",
}

if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as folder,
        zipfile.ZipFile(sys.argv[1], "w", zipfile.ZIP_DEFLATED) as archive,
    ):
        data = Path(folder, "data")
        os.environ.update(RUSTRAY_DATA_DIR=str(data), RUSTRAY_RUNTIME_DIR=f"{folder}/r", IPYTHONDIR=folder)
        if rustray.__version__ == "0.8.0":  # it has no ordered lines
            del CELLS["ordered"], CELLS["assigned"]
        # Without this name, a traceback has the path of a temporary file.
        with contextlib.closing(Notebook(IPYKERNEL_CELL_NAME="<cell>")) as notebook:
            notebook.run(START)
            for name, cell in CELLS.items():
                shown = notebook.run(cell)
                assert ("ZeroDivisionError" in shown.error) != name.startswith("cached"), shown
        archive.writestr("cells.json", json.dumps({"start": START} | CELLS))
        for path in sorted(data.rglob("*")):
            if path.name == "state":
                state = json.loads(path.read_text())
                state["owner"][0] = ["host", "system"]
                path.write_text(json.dumps(state))
            archive.write(path, path.relative_to(data))
