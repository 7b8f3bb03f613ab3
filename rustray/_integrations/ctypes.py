"""ctypes: an error for types that workers cannot import. cloudpickle writes pickles of them that cannot be read."""

from __future__ import annotations

from rustray._integrations import class_not_sendable


def check_class(cls: type) -> None:
    raise class_not_sendable(cls, "a type of ctypes")
