"""The states of the objects that an import has created."""

from rustray._pickling.local_modules.edits import is_identical
from rustray._pickling.local_modules.nodes import Kind, read_state


def test_an_unchanged_closure_has_an_identical_state() -> None:
    rate = 2

    def scaled(x: int) -> int:
        return rate * x

    assert is_identical(read_state(scaled, Kind.FUNCTION), read_state(scaled, Kind.FUNCTION))
