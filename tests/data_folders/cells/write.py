"""Writes the saved cells of a release, which all later versions must be able to read and to attach.

python - tests/data_folders/cells/VERSION.zip < tests/data_folders/cells/write.py
"""

import contextlib
import json
import os
import sys
import tempfile
import zipfile
from pathlib import Path

import rustray
from tests.support import eventually
from tests.support.notebook import OPEN, Notebook


def leave_cells(notebook: Notebook, folder: Path) -> None:
    """Let three cells end without a kernel. `table` waits on the cluster, and has a reused and a new buffer."""
    notebook.run(f"{OPEN}\nimport numpy as np\ntable = [np.ones(300_000)]")
    notebook.run("rustray._cells.kernel.arrival.free_memory = lambda: 1_000_000")
    gate = notebook.make_gate(folder / "gate")
    notebook.run("%%remote -b --name old_background\ngate.wait()\nsmall = 4\ntable.append(2 * table[0])")
    notebook.run("%%remote -b --name old_ranks -w old --ranks 2 -o ranked\ngate.wait()\nranked = [5]")
    notebook.start("%%remote --name old_blocking\ngate.wait()\nplain = [6]\n7")
    gate.wait_for_waiters(4)
    notebook.restart(crash=True)
    gate.open()
    eventually(lambda: sum(bool(run.size) for run in rustray.runs()) == 3)
    notebook.run(OPEN)  # so that the cluster ends with this kernel


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as folder,
        zipfile.ZipFile(sys.argv[1], "w", zipfile.ZIP_DEFLATED) as archive,
    ):
        os.environ.update(RUSTRAY_DATA_DIR=folder, RUSTRAY_RUNTIME_DIR=f"{folder}/r", IPYTHONDIR=folder)
        with contextlib.closing(Notebook()) as notebook:
            leave_cells(notebook, Path(folder))
        for path in sorted(Path(folder).glob("runs/*/*/*")):
            if path.name == "state":
                state = json.loads(path.read_text()) | {"notebook": ""}
                state["owner"][0] = ["host", "system"]
                path.write_text(json.dumps(state))
            archive.write(path, path.relative_to(folder))
