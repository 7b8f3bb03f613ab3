"""The results of a cell on their way to the kernel."""

from __future__ import annotations

from typing import Any, NamedTuple

from rustray import serialization
from rustray.api import core
from rustray.client.objects import ObjectRef
from rustray.client.records import VALUE, Packed


class PickledValue(NamedTuple):
    """A small pickled value without refs in it."""

    packed: Packed

    def open(self) -> Any:
        if isinstance(self.packed, bytes):
            return serialization.deserialize(self.packed)
        return serialization.deserialize(*self.packed)


def value_or_ref(ref: ObjectRef) -> PickledValue | ObjectRef:
    """Return the value if it is small, is in this process and contains no refs. Otherwise return the ref."""
    entry = ref._entry
    if entry.state == VALUE and not entry.contains:
        return PickledValue(entry.payload)
    return ref


Sent = PickledValue | ObjectRef


def open_sent(sent: Sent) -> Any:
    return sent.open() if isinstance(sent, PickledValue) else core.get(sent)
