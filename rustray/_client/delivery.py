"""The end of a caller: its calls of lasting actors leave this process first. See `actors.ActorChannel`."""

from __future__ import annotations

import contextlib
import sys
import time
from collections import Counter
from typing import TYPE_CHECKING

from rustray._base.errors import SessionError
from rustray._base.model.ids import node_of
from rustray._base.system import interrupts
from rustray._base.text import counted
from rustray._base.wire.messages.queries import CopyToNodes
from rustray._client.records import BLOCK, SENT, WAITING, Task

if TYPE_CHECKING:
    from rustray._client.session import Session

CONNECT_S = 1.0
"""Seconds to wait for a connection that may be on its way. Then the head has ignored the deposited calls."""


def deliver_calls(session: Session, timeout: float) -> None:
    """Wait until lasting actors or the head have the calls of this process. Name the calls that will not run."""
    began = time.monotonic()
    with session.objects.lock:
        calls = [task for channel in session.actors.send_lasting() for task in channel.unfinished()]
        lost = [task for task in calls if task.state is WAITING]
        for task in lost:  # the later calls run, as after an argument that has failed
            session.tasks.cancel(task, force=False, recursive=False)
    with contextlib.suppress(KeyboardInterrupt, SessionError):
        while (waited := time.monotonic() - began) < timeout and _unsent(session, waited > CONNECT_S):
            interrupts.sleep(0.01)  # the background thread connects and sends in the meantime
        if session.info.get("on_gateway"):  # its store ends with this program
            for oid in {entry.id for task in calls for entry in task.pins if entry.state == BLOCK}:
                copy = CopyToNodes(oid, [node_of(session.client)], 2, [], keep=False)
                session.requests.query_until_answered(copy)
    lost += _unsent(session, trusts_head=True)
    for name, count in Counter(task.target.name_of(task) for task in lost).items():
        print(
            f"rustray: {counted(count, 'call')} of {name}() could not be delivered, because the actor or an argument "
            "was not ready when this program ended. Wait for such calls with rustray.get.",
            file=sys.stderr,
        )


def _unsent(session: Session, trusts_head: bool) -> list[Task]:
    with session.objects.lock:
        return [
            task
            for channel in session.actors.send_lasting()
            for task in channel.unfinished()[len(channel.deposited) if trusts_head else 0 :]
            if task.state < SENT or channel.has_backlog
        ]
