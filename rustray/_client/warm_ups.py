"""Lets a call go to the worker that is ready first, if its function uses values of `rustray.per_worker`.

A call that has begun cannot move, however long its worker loads. So a *cold* worker first gets a *warm-up*: a task that
only loads the values. Meanwhile the calls stay in the queue, where a warm worker can take them.

1. A worker is cold only if it lacks a value that another worker of its class has. So a value that no call has asked for
   is never loaded.
2. There are never more warm-ups than waiting calls.
3. Nothing waits for a warm-up, and it is never repeated. Its errors appear in the call that needs the value.
"""

from rustray._base.wire.messages.tasks import WARM_UP, Plain
from rustray._client.records import Task


def is_warm_up(task: Task) -> bool:
    return task.method == WARM_UP


def warm_up_for(call: Task, number: int, labels: set[bytes]) -> Task:
    """Return a task with the function and the output of a waiting call."""
    return Task(
        number,
        call.target,
        WARM_UP,
        thread=call.thread,
        output=call.output,
        scope=call.scope,
        args=Plain(tuple(label.hex() for label in sorted(labels))),
        input="loading its per_worker values",
        is_dismissed=True,
    )
