"""Ends the wait for a peek whose expression keeps the GIL. The worker's own time limit cannot act then."""

import time
from weakref import WeakValueDictionary

from rustray._base.errors import OptionError
from rustray._base.model.ids import ClientNumber
from rustray._base.model.inspection import PEEK_FILE, PEEK_LIMIT_S
from rustray._base.wire.messages.queries import InspectWorker, PeekBegins
from rustray._client.session import Session

EVERY_S = 3.0
"""The time between two inspections of a silent worker."""
INSPECTION_S = 1.0
"""An inspection of a held worker takes about so long. So the last one begins this much before the limit."""
_HELD = (
    "That expression is in compiled code that cannot be interrupted, so the work is still held until that code "
    "returns. To end the work: %rustray cancel NAME, rustray.cancel(ref, force=True) or rustray.kill(actor)."
)

_watches: WeakValueDictionary[bytes, HoldWatch] = WeakValueDictionary()


def _on_begin(notice: PeekBegins, _answer: object) -> None:
    if (watch := _watches.get(notice.key)) is not None:
        watch.limit = time.monotonic() + PEEK_LIMIT_S


class HoldWatch:
    """Watches the peek with this `key` at one worker.

    Attributes
    ----------
    limit
        The monotonic time at which the expression is given up, or None before the worker has begun with it.
    has_looked
        Whether the worker was silent for long enough to be inspected.
    """

    def __init__(self, session: Session, worker: ClientNumber, key: bytes, expression: str) -> None:
        self.limit: float | None = None
        self.has_looked = False
        self._session = session
        self._worker = worker
        self._expression = expression
        self._looked = time.monotonic()
        self._was_held = False
        _watches[key] = self
        session.questions.on(PeekBegins, _on_begin)

    def check(self) -> None:
        """Call this often while the worker is silent. Raises OptionError if an expression holds it for too long."""
        if self._is_look_due(time.monotonic()):
            self._looked = time.monotonic()
            self._was_held = self._is_held()
            self.has_looked = True
        if not self._was_held:
            return
        if self.limit is None:
            raise OptionError(
                f"peek has not evaluated {self._expression}, because the expression of an earlier peek still runs. "
                f"{_HELD}"
            )
        if time.monotonic() >= self.limit and self._looked >= self.limit - INSPECTION_S:
            raise OptionError(f"{self._expression} was given up after {PEEK_LIMIT_S:g} s. {_HELD}")

    def _is_look_due(self, now: float) -> bool:
        if self.limit is not None and self._looked < self.limit - INSPECTION_S <= now:
            return True
        return now >= self._looked + EVERY_S

    def _is_held(self) -> bool:
        inspection = self._session.requests.query(InspectWorker(self._worker))
        if inspection is None or not inspection.is_held:
            return False
        return any(line.file == PEEK_FILE for thread in inspection.threads for line in thread.lines)
