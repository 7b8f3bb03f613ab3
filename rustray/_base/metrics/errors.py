"""The recent errors of a cluster's tasks. A group has the errors of one type from one line of one function."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from rustray._base.model.descriptions import Description

MAX_GROUPS = 50
MAX_EXAMPLES = 300


class ErrorGroup(NamedTuple):
    """`examples` describes some of the failed tasks, the latest one last. The head sets `age_s` for that task."""

    function: str
    type: str
    line: str
    tasks: int
    examples: list[Description]
    age_s: float = 0.0

    @property
    def message(self) -> str:
        """The type and the message of the latest error."""
        return ": ".join(filter(None, (self.type, self.examples[-1].get("error"))))

    @property
    def key(self) -> str:
        return f"{self.function} {self.type} {self.line}"


class ErrorLog:
    """`examples` has the latest failed tasks by their ids."""

    def __init__(self) -> None:
        self._groups: dict[str, tuple[ErrorGroup, float]] = {}
        self.examples: dict[str, Description] = {}

    def add(self, groups: Iterable[ErrorGroup], now: float) -> None:
        for group in groups:
            earlier = self._groups.pop(group.key, None)
            tasks = group.tasks + (earlier[0].tasks if earlier else 0)
            self._groups[group.key] = group._replace(tasks=tasks, examples=group.examples[-1:]), now
            self.examples |= {example["task"]: example for example in group.examples if "task" in example}
        for table, most in ((self._groups, MAX_GROUPS), (self.examples, MAX_EXAMPLES)):
            for key in list(islice(table, max(0, len(table) - most))):
                del table[key]

    def groups(self, now: float) -> list[ErrorGroup]:
        return [group._replace(age_s=now - time) for group, time in reversed(self._groups.values())]
