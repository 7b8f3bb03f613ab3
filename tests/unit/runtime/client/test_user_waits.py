"""A worker lends its slot while its task waits, but not for objects that the store of its node already has."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from rustray._runtime.client.node_link import Reply, UserWaits


class Node:
    """Answers a request for an object before it answers `sync`, or later."""

    def __init__(self, has_object: bool) -> None:
        self.object = Reply()
        self.lent = 0
        self.syncs = 0
        self._has_object = has_object
        link: Any = SimpleNamespace(check_open=lambda: None)
        reactor: Any = SimpleNamespace(poll_now=None, wait=lambda awaited, _timeout: awaited.ready)
        requests: Any = SimpleNamespace(sync=self._sync)
        self.waits = UserWaits(link, reactor, requests, self._lend, reactor.wait)

    def _sync(self, _timeout: float | None) -> None:
        assert self.waits.for_node
        self.syncs += 1
        if self._has_object:
            self.object.settle((), [])

    @contextlib.contextmanager
    def _lend(self) -> Iterator[None]:
        assert not self.waits.for_node
        self.lent += 1
        self.object.settle((), [])
        yield


@pytest.mark.parametrize(
    ("has_object", "requested", "lent", "syncs"),
    [(True, True, 0, 1), (False, True, 1, 1), (False, False, 1, 0)],
    ids=["in the store", "not in the store", "result of an own task"],
)
def test_slot_is_lent_if_the_store_does_not_have_the_object(
    has_object: bool, requested: bool, lent: int, syncs: int
) -> None:
    node = Node(has_object)
    assert node.waits.wait(node.object, requested=requested)
    assert (node.lent, node.syncs) == (lent, syncs)
