"""The request to run a `%%remote` cell, and the task of the cell in the cell server."""

from __future__ import annotations

import functools
import hashlib
from dataclasses import dataclass, field, replace

from rustray.api.functions import KEY_BYTES, ClassEnvironment, scheduling_class
from rustray.client.objects import ObjectRef
from rustray.client.records import Sink
from rustray.client.session import Session
from rustray.client.surroundings import UNCHANGED, Changes
from rustray.maps.sent_variables import PickledValue
from rustray.model.options import TaskOptions
from rustray.notebook import worker_cell
from rustray.serialization import Packed, serialize_code

NOTHING = Packed(b"", (), ())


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
    options: options of its task.
    timeout: seconds after which it is stopped.
    background: whether `-b` was given.
    settings: the notebook's settings of libraries, or None for the defaults.
    environment: its runtime environment, with the edited modules of the notebook.
    surroundings: the working directory and the environment variables of the notebook.
    observer: see `Call.observer`.
    """

    cell: str
    name: str
    source: str
    file: str
    wanted: tuple[str, ...]
    names: Packed
    options: dict[str, object] = field(default_factory=dict)
    timeout: float | None = None
    background: bool = False
    settings: PickledValue | None = None
    environment: ClassEnvironment = (None, b"")
    surroundings: Changes = UNCHANGED
    observer: int = 0

    def without_values(self) -> CellRequest:
        """Return a copy that does not keep the variables in memory."""
        return replace(self, names=NOTHING)


def submit_cell(session: Session, request: CellRequest, output: Sink) -> list[ObjectRef]:
    """Submit the task of a cell. Return the refs of its value and of the variables of `-o`."""
    body = functools.partial(
        worker_cell.task,
        request.source,
        request.file,
        request.wanted,
        settings=request.settings,
        waited_for=not request.background,
    )
    options = TaskOptions.build({**request.options, "name": request.name})
    # Each cell is a function of its own, but all cells with the same source share their expected run times.
    code, content = serialize_code(body, f"cell {request.name}"), content_hash(request.source, request.wanted)
    target = scheduling_class(
        session, code, request.name, options, content, request.environment, request.surroundings
    )
    returns = 1 + len(request.wanted)
    result = session.tasks.submit(
        target,
        "",
        (request.names,),
        {},
        returns,
        options.max_retries,
        False,
        body,
        output,
        observer=request.observer,
    )
    return [result] if returns == 1 else result


def content_hash(source: str, wanted: tuple[str, ...], target: str = "") -> bytes:
    """Return a hash of the code, independent of the cell's number. It identifies the expected run times."""
    content = repr((source.strip(), wanted, target))
    return hashlib.sha1(content.encode(errors="surrogateescape"), usedforsecurity=False).digest()[:KEY_BYTES]
