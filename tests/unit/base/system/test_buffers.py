"""Buffers for pickle, as Python 3.11 needs them."""

from __future__ import annotations

import sys

import numpy as np
import pytest

from rustray._base.system import buffers


@pytest.fixture(autouse=True)
def old_python(monkeypatch):
    monkeypatch.setattr(buffers, "COLLECTS_VIEWS_SAFELY", False)


@pytest.mark.parametrize("has_numpy", [True, False])
@pytest.mark.parametrize("kind", [bytes, bytearray])
@pytest.mark.parametrize("start", [0, 2, 6])
def test_a_buffer_has_the_same_bytes_and_a_plain_owner(monkeypatch, has_numpy, kind, start):
    view = memoryview(kind(b"abcdef"))[start:]
    with monkeypatch.context() as patch:
        if not has_numpy:
            patch.delitem(sys.modules, "numpy")
        raw = buffers.pickle_buffer(view).raw()
    assert (raw, raw.readonly) == (view, view.readonly)
    assert type(raw.obj) in (bytes, bytearray, np.ndarray)


def test_the_memory_of_an_array_is_not_copied():
    array = np.zeros(100, dtype="u1")
    assert np.shares_memory(array, buffers.pickle_buffer(array.data[10:]).raw())
