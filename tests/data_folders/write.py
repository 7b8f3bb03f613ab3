"""Writes the data folder of a release, which all later versions must be able to read.

    python - tests/data_folders/VERSION.zip < tests/data_folders/write.py

The script comes from the standard input, so that no path of your machine is stored. The values contain no functions,
because bytecode works with only one version of Python.
"""

import enum
import json
import os
import sys
import tempfile
import zipfile
from pathlib import Path

import numpy as np
import pandas as pd

import rustray


class Phase(enum.Enum):
    SOLID = 1


class Sample:
    unit = "kg"


def store_values() -> None:
    sample = Sample()
    sample.phase = Phase.SOLID
    values = {
        "table": pd.DataFrame({"n": np.arange(3), "s": "x", "t": pd.Timestamp("2020-01-02")}),
        "masked": np.ma.masked_array([1, 2], mask=[False, True]),
        "broadcast": np.broadcast_to(np.arange(3), (100_000, 3)),
        "sample": sample,
        "refs": [rustray.put(7)],
        "results": rustray.map(lambda text: int(text), {"a": "1", "b": "two"}, errors="keep", progress=False),
    }
    for name, value in values.items():
        rustray.put(value, name=name, durable=True)


def fail_a_sweep() -> None:
    def fit(n: int) -> pd.DataFrame:
        print("fitting", n)
        return pd.DataFrame({"share": [6 // n]})

    rustray.map(fit, rustray.grid(n=[1, 2, 0]), errors="keep", progress=False)


def hide_machine(state_file: Path) -> None:
    state = json.loads(state_file.read_text())
    state["owner"][0] = ["host", "system"]
    state_file.write_text(json.dumps(state))


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as folder,
        zipfile.ZipFile(sys.argv[1], "w", zipfile.ZIP_DEFLATED) as archive,
    ):
        os.environ["RUSTRAY_DATA_DIR"] = folder
        os.chdir("/")
        with rustray.init("local", num_cpus=1, namespace="stored"):
            store_values()
            fail_a_sweep()
        for path in Path(folder).glob("runs/*/*/state"):
            hide_machine(path)
        for path in sorted(Path(folder).rglob("*")):
            if path.name != "reserve":  # only keeps space free
                archive.write(path, path.relative_to(folder))
