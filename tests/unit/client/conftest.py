from collections.abc import Iterator

import pytest

from tests.support.clocks import ManualClock
from tests.support.task_invariants import checked_locks


@pytest.fixture(autouse=True)
def stopped_time(clock: ManualClock) -> None:
    """No test of the client depends on real time."""


@pytest.fixture(autouse=True)
def locks() -> Iterator[None]:
    with checked_locks():
        yield
