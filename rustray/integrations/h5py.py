"""h5py: the receiver opens a file again that is open for reading."""

from __future__ import annotations

import os
from typing import Any

import h5py

from rustray.integrations import Reducer


def find_reducer(kind: type) -> Reducer | None:
    return _reduce_hdf5 if kind in (h5py.File, h5py.Group, h5py.Dataset) else None


def _reduce_hdf5(item: Any) -> Any:
    """Reduce a file, group or dataset of h5py that is open for reading. The receiver opens the file again."""
    file = item.file
    if file.mode != "r" or not os.path.isfile(file.filename):
        return item.__reduce_ex__(5)  # raises an error
    return _open_hdf5, (os.path.abspath(file.filename), None if type(item) is type(file) else item.name)


def _open_hdf5(path: str, name: str | None) -> Any:
    file = h5py.File(path, "r")
    return file if name is None else file[name]
