"""Which expressions of a peek count as changes of the work."""

from collections import Counter, defaultdict
from typing import Any

import numpy as np
import pytest

from rustray._worker.peek.expression import Expression
from rustray.errors import OptionError


class Loader(list[int]):
    def __iter__(self) -> Any:
        self.reverse()
        return super().__iter__()

    def items(self) -> Any:
        return [self.pop()]


def variables() -> dict[str, Any]:
    return {
        "history": defaultdict(list, loss=[0.5, 0.25], score=[1, 2]),
        "counts": Counter("aab"),
        "xs": [3, 1, 2],
        "array": np.arange(3),
        "batches": iter([1, 2, 3]),
        "loader": Loader([1, 2, 3]),
    }


@pytest.mark.parametrize(
    "text",
    [
        "{name: values[-1] for name, values in history.items()}",
        "{name: len(history[name]) for name in history if name in ('loss', 'other')}",
        "[round(x / 3, 2) for x in xs], [*counts.values()], history.get('other')",
        "sum(x for x in array), sorted(xs, reverse=True)",
        "{at: x for at, (x, _) in enumerate(zip(xs, range(2)), 1)}",
    ],
)
def test_a_comprehension_over_plain_containers_only_reads(text: str) -> None:
    assert Expression(text).evaluate(variables(), pytest.fail) == eval(text, variables())


@pytest.mark.parametrize(
    "text",
    [
        "[x for x in batches]",
        "[*batches]",
        "2 in batches",
        "sum(x for x in batches)",
        "[pair for pair in zip(xs, batches)]",
        "[pair for pair in zip(*[batches])]",
        "[x for x in loader]",
        "loader.items()",
        "[xs.pop() for _ in range(2)]",
        "[len() for len in [xs.pop]]",
        "[0 for xs[0] in [5]]",
        "sorted([0], key=xs.pop)",
    ],
)
def test_a_change_is_announced_once_and_before_it_happens(text: str) -> None:
    def refuse() -> None:
        raise OptionError("refused")

    space = variables()
    with pytest.raises(OptionError, match=r"^refused"):
        Expression(text).evaluate(space, refuse)
    assert (space["xs"], space["loader"], next(space["batches"])) == ([3, 1, 2], [1, 2, 3], 1)
    notes: list[None] = []
    assert Expression(text).evaluate(variables(), lambda: notes.append(None)) == eval(text, variables())
    assert len(notes) == 1
