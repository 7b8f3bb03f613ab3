#!/usr/bin/env bash
# h5py 3.16.0 cannot read data with the Zstandard filter on its own. But the wheel of netCDF4 1.7.6 has its own filters, and
# its import sets HDF5_PLUGIN_PATH to them. So h5py reads the same file in each process that a program starts after
# `import netCDF4`, although that process never imports netCDF4.
#
# Seen: "before: OSError" and "after: 10000"
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile h5py==3.16.0 hdf5plugin==7.1.0 netCDF4==1.7.6 numpy==2.4.6
cd "$folder"
unset HDF5_PLUGIN_PATH
"$folder/venv/bin/python" - <<'PYTHON'
import subprocess
import sys

WRITE = """
import h5py, hdf5plugin
with h5py.File("scan.h5", "w") as file:
    file.create_dataset("counts", data=[1] * 10_000, **hdf5plugin.Zstd())
"""
READ = """
import h5py
try:
    print(h5py.File("scan.h5")["counts"][:].sum())
except OSError:
    print("OSError")
"""


def run(program):
    return subprocess.check_output([sys.executable, "-c", program], text=True).strip()


run(WRITE)
before = run(READ)
import netCDF4

after = run(READ)
print(f"before: {before}\nafter: {after}")
if (before, after) != ("OSError", "10000"):
    raise SystemExit("Changed")
PYTHON
