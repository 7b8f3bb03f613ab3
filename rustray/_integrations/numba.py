"""Numba: compiled functions and classes that workers cannot import."""

from __future__ import annotations

from typing import Any

from rustray._integrations import Reduced, class_not_sendable
from rustray.stable import stable_name


def check_class(cls: type) -> None:
    if type(cls).__module__ == "numba.experimental.jitclass.base":
        raise class_not_sendable(cls, "a jitclass of Numba")


def reduce_dispatcher(function: Any, content: bytes) -> Reduced:
    """Reduce a compiled function. `content` is a hash of its code and its variables.

    A receiver reuses the function with the same uuid, although it was compiled with older values of the variables.
    """
    states = function._reduce_states()
    states["uuid"] += content.hex()
    return _rebuild, (type(function), states)


@stable_name("numba_function")
def _rebuild(kind: Any, states: dict[str, Any]) -> object:
    return kind._rebuild(**states)
