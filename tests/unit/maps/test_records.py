"""Encoded values: how they travel, and which of them cannot be saved."""

from __future__ import annotations

import pickle
from pathlib import Path

import numpy as np

from rustray._maps.records import Item, Outcome, decode, encode, live_part, needs_cluster


def encoded(value: object) -> Item:
    item = encode(value, "the result")
    assert isinstance(item, Item)
    return item


def test_similar_names_of_the_user_are_not_refs_or_handles() -> None:
    class Aligner:
        def _load_reference(self) -> None: ...

        def _load_handlers(self) -> None: ...

    item = encoded([Aligner(), "time_to_load_ref"])
    assert (live_part(item), needs_cluster(item)) == ("", False)


def test_a_writable_memory_map_is_live_but_needs_no_cluster(tmp_path: Path) -> None:
    item = encoded(np.memmap(tmp_path / "array", mode="w+", shape=3))
    assert (live_part(item), needs_cluster(item)) == ("a writable memory map", False)


def test_an_outcome_keeps_all_kinds_of_values_in_their_places() -> None:
    values = [None, b"raw", [1, 2], np.arange(3), {"a": 1}, np.float64(2)]
    outcome = Outcome([encode(value, "the result") for value in values], size=500, changed="table")
    for copy in pickle.loads(pickle.dumps(outcome, 5)), outcome:
        assert repr(list(map(decode, copy.values))) == repr(values)
        assert copy.changed == "table"
