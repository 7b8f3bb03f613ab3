"""The states of the objects that an import has created."""

from unittest.mock import MagicMock

from rustray._pickling.local_modules.edits import is_identical
from rustray._pickling.local_modules.nodes import Kind, read_state


def test_an_unchanged_closure_has_an_identical_state() -> None:
    rate = 2

    def scaled(x: int) -> int:
        return rate * x

    assert is_identical(read_state(scaled, Kind.FUNCTION), read_state(scaled, Kind.FUNCTION))


def test_reading_an_object_runs_no_descriptor_of_its_class() -> None:
    mock = MagicMock()
    read_state(mock, Kind.OBJECT)
    assert not mock._mock_children  # each child would have a class that creates further children
