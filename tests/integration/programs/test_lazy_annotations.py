"""Tasks and actors whose annotations use names that are not defined. Python 3.14 allows this."""

import threading
from typing import TYPE_CHECKING

import pytest

import rustray
from rustray.exceptions import SerializationError

if TYPE_CHECKING:
    from decimal import Decimal


def test_tasks_and_actors_run_and_check_their_arguments() -> None:
    @rustray.remote(max_calls=5)
    def double(x: Decimal) -> Decimal:
        return 2 * x

    @rustray.remote
    class Node:
        def __init__(self, price: Decimal) -> None:
            self.price = price

        def link(self, other: Node | None = None, price: Decimal | None = None) -> Decimal:
            return self.price

    rustray.init(num_cpus=1)
    try:
        node = Node.remote(3)
        assert rustray.get([double.remote(2), node.link.remote()]) == [4, 3]
        for wrong in (double.remote, Node.remote, lambda: node.link.remote(1, 2, 3)):
            with pytest.raises(TypeError, match="argument"):
                wrong()
        with pytest.raises(SerializationError, match="'x'"):
            double.remote(threading.Lock())
    finally:
        rustray.shutdown()
