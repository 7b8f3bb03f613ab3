"""Names the inputs that may have run twice, because their worker has died. It has no I/O and no clock."""

from __future__ import annotations

from rustray._maps.job.events import BatchRepeated

MAX_NAMED = 20


class Repeats:
    """The batches of one run that have begun again."""

    def __init__(self) -> None:
        self._batches: list[BatchRepeated] = []

    def __bool__(self) -> bool:
        return bool(self._batches)

    def add(self, batch: BatchRepeated) -> None:
        # The parts of a lost batch crash again, until the element that is to blame runs alone.
        if not any(earlier.first <= batch.first and batch.last <= earlier.last for earlier in self._batches):
            self._batches.append(batch)

    def note(self) -> str:
        names = [batch.inputs for batch in sorted(self._batches, key=lambda batch: batch.first)]
        more = f"; and {len(names) - MAX_NAMED:,} more" if len(names) > MAX_NAMED else ""
        return (
            "A worker has died, so these inputs may have run twice, and may have added their rows twice: "
            f"{'; '.join(names[:MAX_NAMED])}{more}. Check your files and databases. To repeat nothing, add --retries 0."
        )
