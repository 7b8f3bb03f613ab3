"""`rustray.peek`: a copy of a value from running work. `_runtime/worker/peek/` answers it."""

from __future__ import annotations

import ast
import contextlib
import itertools
import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from rustray._base.errors import ActorNotFoundError, OptionError, UnsupportedError
from rustray._base.model.ids import WORKSPACE_PREFIX, ClientNumber
from rustray._base.wire.messages.client_node import AskDriver
from rustray._base.wire.messages.queries import EndPeek, ListWorkerLoads, Peek
from rustray._integrations.ipykernel import kernel_shell
from rustray._pickling import serialization
from rustray._runtime.api import core
from rustray._runtime.api.actors import ActorHandle
from rustray._runtime.api.explain import Map, explain
from rustray._runtime.api.explanation import Explanation
from rustray._runtime.client.objects import ObjectRef
from rustray._runtime.client.session import Session, current
from rustray._runtime.console import cells

POLL_S = 0.2
NOTE_S = 2.0
"""A peek that waits for longer says why."""
MAX_AT_ONCE = 64
OWNER_DIGITS = 12
"""The id of a task begins with the number of its owner."""
_ENDED = "done", "failed", "cancelled", "ended", "dead", "infeasible", "unknown"


def peek(target: Any, expression: str) -> Any:
    """Return a copy of the value of an expression in a running cell, task, actor or workspace.

    The work pauses while the value is copied, if possible between two iterations of its outermost loop. `peek` waits
    for such a place. The expression sees the variables of your running functions, and an actor as `self`.
    It may change an object, except in a loop or a map. A cell that it may have changed is not cached.

    Parameters
    ----------
    target
        A ref, an actor handle, a `Workspace` or the results of a map. A string is the name of a cell, an actor, a
        workspace or a function, or the id of a task.
    expression
        Python code. It may run for 10 seconds.

    Returns
    -------
    Any
        For a loop or a map, a dict with a value for each running input. For a workspace with several ranks, a list.

    Raises
    ------
    OptionError
        The work has ended, or the expression has failed. The work does not get this error.
    SessionError
        The process of the work has ended during the peek.
    UnsupportedError
        The work cannot pause, because several threads run its code. Or the cluster is a Ray or Dask cluster.

    Examples
    --------
    >>> rustray.peek("small", "losses[-5:]")
    >>> rustray.peek(trainer, "self.optimizer.param_groups[0].update(lr=1e-4)")
    """
    session = current()
    if not session.backend.is_native:
        raise UnsupportedError(
            "peek() needs a cluster of RustRay. On Ray and Dask, let the code report its values."
        )
    expression = _checked(expression)
    if isinstance(target, str) and (shell := kernel_shell()) is not None:
        cell = shell.user_ns.get("rustray_cells", {}).get(target)
        target = cell if isinstance(cell, ObjectRef | Map) else target
    if type(target).__name__ == "Workspace":  # this module cannot import the class
        target = target.name
    targets = (isinstance(target, str) and _actors_named(target)) or [target]
    with _Peeking(session, expression) as peeking:
        if isinstance(target, Map):
            return peeking.of_map(target)
        values = peeking.each(peeking.of_one, targets)
        return values if len(values) > 1 else values[0]


def _checked(expression: str) -> str:
    with contextlib.suppress(SyntaxError, AttributeError):
        if not isinstance(ast.parse(expression.strip(), mode="eval").body, ast.NamedExpr):
            return expression.strip()
    raise OptionError(
        f"peek needs a Python expression as a string, but got {expression!r}. To assign a variable of a cell, use "
        'globals().update(NAME=VALUE). For an attribute, use setattr(OBJECT, "NAME", VALUE).'
    )


def _actors_named(name: str) -> list[ActorHandle]:
    """Return the ranks of the workspace with this name, or else the actor with this name."""
    actors = []
    with contextlib.suppress(ActorNotFoundError):
        for rank in itertools.count():
            actors.append(core.get_actor(f"{WORKSPACE_PREFIX}{name}/{rank}"))
    with contextlib.suppress(ActorNotFoundError):
        actors = actors or [core.get_actor(name)]
    return actors


def _running_work(target: Any) -> Explanation:
    """Return the one task or actor that the target means. It may not have started yet."""
    found = explain(target)
    if found.facts["state"] == "unknown" and found.related:  # a name
        running = [one for one in found.related if one.facts["state"] in ("running", "actor")]
        if len(running) > 1:
            ids = ", ".join(one.task or one.facts["actor"].hex() for one in running)
            raise OptionError(
                f"Several tasks or actors have the name {target!r}. Use a ref or an id, such as {ids}."
            )
        found = (running or found.related)[0]
    if found.state in _ENDED:
        raise OptionError(f"Only running work has variables to peek at. {found.text}")
    return found


class _Peeking(ThreadPoolExecutor):
    """One call of `peek`. Its threads ask several workers at once. Its end releases all workers."""

    def __init__(self, session: Session, expression: str) -> None:
        super().__init__(MAX_AT_ONCE, "rustray-peek")
        self._session = session
        self._expression = expression
        self._key = os.urandom(8)
        self._asked: set[ClientNumber] = set()
        self._has_ended = False
        self._began = time.monotonic()
        self._write = cells.writer()
        self._notes: set[str] = set()

    def __exit__(self, *_error: object) -> None:
        self._has_ended = True
        self.shutdown(wait=False, cancel_futures=True)
        if self._session.ended is None:
            for worker in self._asked.copy():
                self._session.send(AskDriver(0, EndPeek(self._key), worker))

    def each(self, function: Callable[[Any], Any], items: Sequence[Any]) -> list[Any]:
        return list(self.map(function, items) if len(items) > 1 else map(function, items))

    def _note(self, kind: str, text: str) -> None:
        if time.monotonic() > self._began + NOTE_S and kind not in self._notes and not self._has_ended:
            self._notes.add(kind)
            self._write("stderr", f"rustray: peek waits. {text}\n")

    def _ask(self, worker: ClientNumber, task: str, name: str = "") -> tuple[int | None, Any] | None:
        """Return the running element and the value, or None if the worker does not run this task."""
        began = time.monotonic()
        self._asked.add(worker)
        on_delay: Callable[[], Any] = partial(
            self._note, "", "Compiled code holds the GIL, or the expression takes long."
        )
        while not self._has_ended:
            query = Peek(self._key, task, name, self._expression, time.monotonic() - began)
            answer = self._session.requests.ask_worker(worker, query, on_delay)
            if answer.ref:
                return answer.element, core.get(serialization.deserialize(answer.ref))
            if not answer.line:
                break
            self._note(answer.line, f"The work is at {answer.line}, and pauses only in your own code.")
            on_delay = bool  # later attempts take longer
        return None

    def of_one(self, target: Any) -> Any:
        while not self._has_ended:
            work = _running_work(target)
            worker = work.facts.get("actor_worker") or work.facts.get("worker")
            if worker and work.state in ("running", "alive") and (found := self._ask(worker, work.task)):
                return found[1]
            self._note(work.state, work.text)
            time.sleep(POLL_S)

    def of_map(self, results: Any) -> dict[str, Any]:
        """Ask each worker that has a lease for the map's function. The owner's report names only its oldest tasks."""
        state = results._state
        while not state.has_ended:
            for owner in {task[:OWNER_DIGITS] for task, _element in state.report.tasks}:
                name = state.layout.name
                loads = self._session.requests.query(ListWorkerLoads())
                loads = [load for load in loads if load["function"] == name and not load["suspended"]]
                if any(load["actor"] for load in loads):
                    raise UnsupportedError(f"peek cannot pause {name}, because its inputs run as coroutines.")
                workers = [load["worker"] for load in loads]
                answers = self.each(partial(self._ask, task=owner, name=name), workers)
                found = {element: value for element, value in filter(None, answers) if element is not None}
                names = {element: state.name_of(element) for element in sorted(found)}
                if len(set(names.values())) < len(names):
                    names = {element: f"{name} position={element}" for element, name in names.items()}
                if names:
                    return {name: found[element] for element, name in names.items()}
            self._note("idle", "No input is running.")
            time.sleep(POLL_S)
        raise OptionError(f"Only running work has variables to peek at. {state.layout.name} has ended.")
