"""The kernel remembers which returned arrays had shared memory."""

from __future__ import annotations

import weakref

import numpy as np

from rustray._cells.variables import views


def test_a_pair_ends_with_one_of_its_arrays() -> None:
    data = np.ones(4)
    pairs = views.view_pairs(sent={"head": data[:2]}, unchanged={"data": data})
    variables = {"data": data, "head": data[:2].copy()}
    key = frozenset(map(id, variables.values()))
    views.remember_views(pairs, variables)
    assert key in views._former_views
    head = weakref.ref(variables.pop("head"))
    assert head() is None and key not in views._former_views
    assert not weakref.getweakrefcount(data)  # NumPy cannot resize an array that has one
