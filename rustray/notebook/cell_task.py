"""The request to run a `%%remote` cell, and the tasks of the cell in the cell server."""

from __future__ import annotations

import functools
import hashlib
import threading
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from rustray.api.functions import KEY_BYTES, scheduling_class
from rustray.api.task_group import TaskGroup
from rustray.client.functions import ModuleEdits
from rustray.client.objects import ObjectRef
from rustray.client.records import Sink
from rustray.client.session import Session
from rustray.client.surroundings import UNCHANGED, Changes
from rustray.model.options import TaskOptions
from rustray.notebook import worker_cell
from rustray.notebook.worker_cell import PickledValue
from rustray.serialization import serialize_code

Sent = PickledValue | ObjectRef
NOTHING = PickledValue(b"")


@dataclass(frozen=True)
class CellRequest:
    """A request to run a cell.

    Parameters
    ----------
    cell: the id of this run.
    name: the name that the user sees.
    source, file: its code, and its file name in tracebacks.
    wanted: the variables of `-o`.
    names: the notebook variables that it reads.
    options: options of its tasks.
    target, elements: the loop variable and the elements of `--map`. `elements` is None without `--map`.
    timeout: seconds after which it is stopped.
    background: whether `-b` was given.
    settings: the notebook's settings of libraries, or None for the defaults.
    changes: the edited modules of the notebook: see `client.functions.ModuleEdits`.
    surroundings: the working directory and the environment variables of the notebook.
    """

    cell: str
    name: str
    source: str
    file: str
    wanted: tuple[str, ...]
    names: Sent
    options: dict[str, object] = field(default_factory=dict)
    target: str = ""
    elements: tuple[Sent, ...] | None = None
    timeout: float | None = None
    background: bool = False
    settings: PickledValue | None = None
    changes: ModuleEdits = ([], [])
    surroundings: Changes = UNCHANGED

    @property
    def total(self) -> int:
        return 1 if self.elements is None else len(self.elements)

    def without_values(self) -> CellRequest:
        """Return a copy that does not keep the variables and elements in memory."""
        return replace(self, names=NOTHING, elements=None if self.elements is None else ())


class SubmissionPhase(Enum):
    """How far the submission of a cell is. If a cell is stopped, it may go directly from NEW to SUBMITTED."""

    NEW = auto()
    SUBMITTING = auto()
    STOPPING = auto()
    """The submission ends after the current task."""
    SUBMITTED = auto()


class CellTasks:
    """Submits the tasks of one cell. `on_end` and `output` are described at `TaskGroup`.

    Attributes
    ----------
    request: after all tasks were submitted, it no longer contains the variables and elements.
    rows: the refs of each task: its value, then the variables of `-o`.
    """

    def __init__(
        self, session: Session, request: CellRequest, on_end: Callable[[], object], output: Sink
    ) -> None:
        self._session = session
        self._lock = threading.RLock()  # guards `_phase`
        self._phase = SubmissionPhase.NEW
        self.request = request
        self.group = TaskGroup(session, request.total, on_end, output)
        self.rows: list[list[ObjectRef]] = []

    def submit(self) -> None:
        with self._lock:
            if self._phase is not SubmissionPhase.NEW:
                return
            self._phase = SubmissionPhase.SUBMITTING
        try:
            self._submit_each(self.request)
        finally:
            self._finish_submission()

    def end_submission(self) -> bool:
        """Stop submitting tasks. Return whether one more task may still follow."""
        with self._lock:
            if self._phase is SubmissionPhase.NEW:  # another cell with a large loop is being submitted
                self._finish_submission()
            elif self._phase is SubmissionPhase.SUBMITTING:
                self._phase = SubmissionPhase.STOPPING
            return self._phase is SubmissionPhase.STOPPING

    def _submit_each(self, request: CellRequest) -> None:
        body = functools.partial(
            worker_cell.task,
            request.source,
            request.file,
            request.wanted,
            request.target,
            settings=request.settings,
            waited_for=request.elements is None and not request.background,
        )
        options = TaskOptions.build({**request.options, "name": request.name})
        # Each cell is a function of its own, but all cells with the same source share their expected run times.
        code = serialize_code(body, f"cell {request.name}")
        target = scheduling_class(
            self._session,
            code,
            request.name,
            options,
            content_hash(request),
            request.changes,
            request.surroundings,
        )
        returns = 1 + len(request.wanted)
        for element in ((),) if request.elements is None else zip(request.elements, strict=True):
            if self._phase is SubmissionPhase.STOPPING:
                break
            self.rows.append(self.group.submit(target, (request.names, *element), returns, options, body))

    def _finish_submission(self) -> None:
        with self._lock:
            was_stopped, self._phase = self._phase is SubmissionPhase.STOPPING, SubmissionPhase.SUBMITTED
            self.request = self.request.without_values()
        if was_stopped:  # the stop may not have seen the last task
            for task in self.group.unfinished()[-1:]:
                self._session.tasks.cancel(task, False, True)
        self.group.close()

    def drop_results(self) -> None:
        """Drop the refs of the results. The kernel has its own refs if it needs them."""
        self.rows = []


def content_hash(request: CellRequest) -> bytes:
    """Return a hash of the code, independent of the cell's number. It identifies the expected run times."""
    content = repr((request.source.strip(), request.wanted, request.target))
    return hashlib.sha1(content.encode(errors="surrogateescape"), usedforsecurity=False).digest()[:KEY_BYTES]
