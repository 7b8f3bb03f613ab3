"""`rustray.explain(ref)`: where a task is, what it is waiting for, and when it will start."""

from __future__ import annotations

import time
from collections.abc import Sequence
from html import escape

from rustray.api.actors import ActorHandle
from rustray.client.objects import ObjectRef
from rustray.client.records import PENDING
from rustray.client.session import Session, current
from rustray.client.streams import ObjectRefGenerator
from rustray.errors import OptionError, SessionError
from rustray.model.descriptions import Description, Holder
from rustray.model.ids import node_of
from rustray.model.option_checks import type_text
from rustray.text import amounts, byte_size, duration, holder_text, state_of, text_of
from rustray.util.placement_group import PlacementGroup
from rustray.wire.messages.queries import CompleteDescription, ExplainTask, ListGroups


class Explanation:
    """The state of one task, actor or placement group at one moment, as text or as a table in a notebook.

    Attributes
    ----------
    state: for a task, one of these:

        - "waiting for arguments" or "waiting for its actor".
        - "waiting for a lease": it has no worker yet.
        - "waiting for a process": its node cannot start a worker process now.
        - "infeasible": no node can run it.
        - "queued": all workers of its function are busy.
        - "sent": its worker runs other tasks first.
        - "running", or "suspended" while a more urgent task uses its slot.
        - "done", "failed" or "cancelled".
        - "ended": its results have no references left.
        - "pending": another process creates the value.
        - "unknown".

        An actor is "pending", "alive" or "dead". A placement group is "pending", "created", "rescheduling" or
        "removed".
    text: the state and its reason in one or two sentences.
    task: the id of the task, as `ref.task_id()` returns it; "" for an actor.
    function: the name of the function.
    node, pid: where the task runs or was sent; "" and 0 if it has no worker.
    since_s: seconds since the submitting process learned that the task is running.
    behind: number of tasks that the worker or actor runs first.
    position, queued: place in the queue of this process, counted from 1, and the length of the queue.
    waits_for: ids of the objects that the task is waiting for, as `ref.hex()` returns them.
    missing: {resource: amount} that even the most suitable node lacks.
    holders: the functions and actors that hold these resources: rows of "class", "job", "pinned" (True for an actor)
        and "leases".
    level: scheduling level of the function, where 0 is most urgent; None if it is unknown.
    ahead: number of other requests for workers that the scheduler serves before this task.
    predicted_start_s: estimated seconds until the task starts, or None.
    predicted_run_s: mean run time of the function in seconds, or None.
    facts: all details, as plain values.
    """

    def __init__(self, facts: Description) -> None:
        """`facts` come from `head.queries`."""
        lease = facts.get("lease", {})
        self.facts = facts.copy()
        self.state = state_of(facts)
        self.text = text_of(facts)
        if facts.get("without_head"):
            self.text += f" Details from the head are missing: {facts['without_head']}."
        self.task: str = facts.get("task", "")
        self.function: str = facts.get("function", "") or facts.get("actor_name", "")
        self.node: str = facts.get("node", "")
        self.pid: int = facts.get("pid", 0)
        self.since_s: float = facts.get("since_s", 0.0)
        self.behind: int = facts.get("behind", 0)
        self.position: int = facts.get("position", 0)
        self.queued: int = facts.get("queued", 0)
        self.waits_for: tuple[str, ...] = tuple(facts.get("missing", ()) or facts.get("blocked_by", ()))
        self.missing: dict[str, float] = dict(lease.get("missing", {}))
        self.holders: tuple[Holder, ...] = tuple(lease.get("holders", ()))
        self.level: int | None = lease.get("level")
        self.ahead: int = lease.get("ahead", 0)
        self.predicted_start_s: float | None = facts.get("predicted_start", lease.get("predicted_start"))
        self.predicted_run_s: float | None = facts.get("estimate", {}).get("run_s")

    def details(self) -> list[tuple[str, str]]:
        estimate = self.facts.get("estimate") or {}
        rows = [
            ("task", self.task),
            ("node", self.node),
            ("process", str(self.pid or "")),
            ("needs", amounts(self.facts.get("resources", {}))),
            ("level", "" if self.level is None else str(self.level)),
            ("missing", amounts(self.missing)),
            ("held by", ", ".join(map(holder_text, self.holders))),
        ]
        if self.ahead:
            first = dict.fromkeys(str(other["class"]) for other in self.facts["lease"].get("first_ahead", ()))
            rows.append(("ahead", f"{self.ahead}: {', '.join(first)}"))
        if self.predicted_start_s is not None:
            rows.append(("starts in", f"about {duration(self.predicted_start_s)}"))
        if self.predicted_run_s is not None:
            rows.append(("takes", f"about {duration(self.predicted_run_s)}"))
        if estimate.get("memory"):
            rows.append(("memory", f"about {byte_size(estimate['memory'])}"))
        return [(name, value) for name, value in rows if value]

    def plain(self) -> dict[str, object]:
        values = {name: value for name, value in vars(self).items() if name != "facts"}
        return values | {"details": dict(self.details())}

    def __repr__(self) -> str:
        return "\n".join([self.text, *(f"  {name:<10}{value}" for name, value in self.details())])

    def _repr_html_(self) -> str:
        rows = "".join(
            f"<tr><th>{escape(name)}</th><td>{escape(value)}</td></tr>" for name, value in self.details()
        )
        table = f"<table>{rows}</table>" if rows else ""
        return f"<div><b>{escape(self.state)}</b> · {escape(self.text)}</div>{table}"


def explain(
    task: ObjectRef | ObjectRefGenerator | ActorHandle | PlacementGroup | str | Sequence[ObjectRef],
) -> Explanation:
    """Explain why a task has not ended: where it is, what it is waiting for, and when it will probably start.

    Parameters
    ----------
    task: the ref or generator that a task returned, an actor handle, a placement group, or an id in hexadecimal from
        `ref.hex()` or `ref.task_id()`. An id may belong to a task of another process. For a list of refs, the first
        unfinished task is explained.

    Raises
    ------
    SessionError: the process that has submitted the task has ended, or it did not answer within 2 s.

    Example
    -------
    rustray.explain(ref)  # "train() is number 1 of 1 in the queue. It is waiting for 1 GPU, ..."
    """
    session = current()
    session.check_open()
    if isinstance(task, list | tuple):
        return _explain_first(task)
    if isinstance(task, str):
        return Explanation(session.requests.query(ExplainTask(str(task))))
    if isinstance(task, ActorHandle):
        details: Description = {"state": "actor", "actor": task._channel.key}
    elif isinstance(task, PlacementGroup):
        rows = session.requests.query(ListGroups(task.id.binary()))
        state, reason = (rows[0]["state"], rows[0]["reason"]) if rows else ("unknown", "")
        return Explanation({"state": "group", "group": task.id.hex(), "group_state": state, "reason": reason})
    elif isinstance(task, ObjectRefGenerator):
        with session.objects.lock:
            details = session.describer.of_task(task.task)
    elif isinstance(task, ObjectRef):
        if task._table is not session.objects:
            raise SessionError.shut_down("explain()")
        entry = task._entry
        if entry.state == PENDING and not entry.owned:
            return Explanation(session.requests.query(ExplainTask(task.hex())))
        details = session.describer.of_entry(entry)
    else:
        raise OptionError(
            f"explain() takes an ObjectRef, a task id, an actor handle or a placement group, not {type_text(task)}."
        )
    if session.head.lost_since is not None and "task" in details:
        return Explanation(details | _without_head(session, details))
    return Explanation(session.requests.query(CompleteDescription(details)))


def _without_head(session: Session, details: Description) -> Description:
    """Return the facts that replace the head's answer while there is no head. An ended task needs no such facts."""
    if details["state"] in ("done", "failed", "cancelled", "ended"):
        return {}
    facts: Description = {"without_head": session.head.text(time.monotonic())}
    if "worker" in details:
        facts["node"] = f"number {node_of(details['worker'])}"
    if "actor" in details:
        facts |= {"actor_state": "", "actor_name": details["function"].partition(".")[0]}
    return facts


def _explain_first(given: Sequence[ObjectRef]) -> Explanation:
    refs = list(dict.fromkeys(given))
    if not refs:
        raise OptionError("explain() needs at least one ref, but this list is empty.")
    unfinished = current().reader.wait(refs, len(refs), 0)[1]
    explanation = explain((unfinished or refs)[0])
    left = f"{len(unfinished)} of {len(refs)} tasks are not finished. The first unfinished task"
    count = left if unfinished else f"All {len(refs)} tasks are finished. The first task"
    explanation.text = f"{count}: {explanation.text}"
    return explanation
