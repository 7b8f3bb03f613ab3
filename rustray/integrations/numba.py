"""Numba: an error for compiled classes that workers cannot import."""

from __future__ import annotations

from rustray.integrations import class_not_sendable


def check_class(cls: type) -> None:
    if type(cls).__module__ == "numba.experimental.jitclass.base":
        raise class_not_sendable(cls, "a jitclass of Numba")
