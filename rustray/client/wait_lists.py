"""The list of refs that `wait` watches.

A loop with `ready, rest = wait(rest)` passes almost the same list each time. Checking and watching each ref again would
take a time that grows with the square of their number. So the next call continues with the `WaitList` of `rest`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rustray.client.objects import ObjectRef, ObjectTable
from rustray.client.records import PENDING, Entry
from rustray.client.streams import ObjectRefGenerator, Stream
from rustray.model.waiters import Waiters

Waitable = ObjectRef | ObjectRefGenerator


class WaitList(Waiters):
    """Becomes ready when `wanted` of its entries are settled. It holds no refs, so it keeps no object alive.

    One thread at a time uses it.
    """

    def __init__(self, table: ObjectTable) -> None:
        super().__init__()
        self._table = table
        self.entries: list[Entry | Stream] = []
        self.members: set[Entry | Stream] = set()  # the same entries
        self.wanted = 0
        self._settled = 0
        """Too high if an entry has become pending again: a lost object, or a stream whose values were taken."""

    def keep_if_start_of(self, refs: Sequence[Any]) -> None:
        """Empty this list, unless `refs` begin with its entries."""
        try:
            is_start = [ref._entry for ref in refs[: len(self.entries)]] == self.entries
        except AttributeError:  # a generator, or no ref at all
            is_start = False
        if not is_start:
            self.clear()

    def add(self, refs: Sequence[Waitable]) -> None:
        entries = [ref._entry if isinstance(ref, ObjectRef) else ref.stream for ref in refs]
        self._table.want(entry for entry in entries if entry.state == PENDING and type(entry) is Entry)
        on_settled = self._on_settled
        with self._table.lock:
            self.entries += entries
            self.members.update(entries)
            for entry in entries:
                if entry.state == PENDING:
                    entry.add_waiter(on_settled)
                else:
                    self._settled += 1

    def _on_settled(self) -> None:
        self._settled += 1
        if self._settled == self.wanted:
            self.wake()

    @property
    def ready(self) -> bool:
        return self._settled >= self.wanted

    def take(self, refs: Sequence[Waitable]) -> tuple[list[Waitable], list[Waitable]] | None:
        """Remove the first `wanted` settled entries. Return their `refs`, and the other refs.

        Return None if fewer entries are settled than were counted.
        """
        entries, ready, rest, kept = self.entries, list[Waitable](), list[Waitable](), list[Entry | Stream]()
        with self._table.lock:
            count, start = min(self.wanted, self._settled), 0
            for index, entry in enumerate(entries if count else ()):
                if entry.state != PENDING:
                    ready.append(refs[index])
                    self.members.discard(entry)
                    rest += refs[start:index]
                    kept += entries[start:index]
                    start = index + 1
                    if len(ready) == count:
                        break
            if len(ready) < count:
                return None
            entries[:start] = kept
            self._settled -= count
        others = list(refs)
        others[:start] = rest
        return ready, others

    def clear(self) -> None:
        with self._table.lock:
            for entry in self.entries:
                entry.remove_waiter(self._on_settled)
            self.entries, self.members, self._settled = [], set(), 0
