"""The event loops of actors with coroutines."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

from rustray._worker.coroutines import _Group


def test_the_event_loop_of_a_group_ends_in_its_own_thread() -> None:
    calls: Any = SimpleNamespace(host=None)
    group = _Group(calls, 1)
    group.loop.call_soon(group.loop.stop)
    with ThreadPoolExecutor(1) as threads:
        threads.submit(group.run).result()
    group.loop.close()
