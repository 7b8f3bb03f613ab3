from collections.abc import Iterator

import pytest

from tests.support.task_invariants import checked_locks


@pytest.fixture(autouse=True)
def locks() -> Iterator[None]:
    with checked_locks():
        yield
