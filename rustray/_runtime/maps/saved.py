"""The forms of an element on its way to the disk. Nothing here unpickles a value."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rustray._runtime.cache import LIVE_VALUES
from rustray._runtime.cache.fingerprints import Key
from rustray._runtime.cache.observer import FileReport
from rustray._runtime.cache.run_files import Element
from rustray._runtime.cache.verdicts import Evidence
from rustray._runtime.maps.records import Item, Piece

_LIVE = re.compile("|".join(map(re.escape, LIVE_VALUES)).encode())


class Finished(NamedTuple):
    """Elements that have ended. `report` is None after a crash. `keys` may be empty if the inputs are numbers."""

    piece: Piece
    report: FileReport | None
    keys: Sequence[Key]

    def elements(self) -> dict[int, Element]:
        """Return the elements that have files or strings, by their place in the piece."""
        own = self.report.own if self.report else {}
        elements: dict[int, Element] = {}
        if not (own or self.keys):
            return elements
        # The elements of a group share one dict. They count as one owner, also if the group is in two pieces.
        owners = {id(stamps): position for position, stamps in own.items()}
        for at, index in enumerate(self.piece.indices):
            position = self.piece.offset + at
            strings = self.keys[at].strings if self.keys else ()
            if self.report and position in own:
                owner = self.report.batch, owners[id(own[position])]
                elements[at] = Element(owner, own[position], strings)
            elif strings:
                elements[at] = Element(index, {}, strings)
        return elements


class Stamped(NamedTuple):
    finished: Finished
    evidence: list[Evidence]


def live_part(item: Item) -> str:
    """Return one of `LIVE_VALUES` that a value contains, or "". The owner of a large result does not know its refs."""
    if live := _LIVE.search(item.pickle):
        return LIVE_VALUES[live[0].decode()]
    return ""


def needs_cluster(item: Item) -> bool:
    """Return whether a value contains a ref or an actor handle."""
    return any(name.startswith(b"_load") for name in _LIVE.findall(item.pickle))


def with_identities(value: object, identities: Mapping[bytes, bytes], is_saved: bool) -> object:
    """Return a value as it is saved, or a saved value with the driver's present classes. See `ValueHasher`."""
    if type(value) is not Item:
        return value
    data = bytes(value.pickle)
    for identity, substitute in identities.items():
        data = data.replace(identity, substitute) if is_saved else data.replace(substitute, identity)
    return Item(data, value.buffers, ())
