"""Why the process of a worker has ended. Its node reports this to the owners of its tasks, and to the head."""

from enum import StrEnum
from typing import NamedTuple


class ExitKind(StrEnum):
    EXIT = "exit"
    """The process exited by itself."""
    SIGNAL = "signal"
    """A signal from outside killed the process, or it has lost its zygote or a socket."""
    SETUP = "setup"
    """The worker's runtime environment could not be set up."""
    OUT_OF_MEMORY = "oom"
    """The node killed the worker because memory was full, and more space would probably not help."""
    REQUEUE = "requeue"
    """The tasks are sent again, which is not a retry. Either the node killed the worker, so that its task gets more
    memory, or it ended an idle lease while the client was disconnected."""
    CANCELLED = "cancelled"
    """The node killed the worker for `cancel(force=True)`."""
    TIMEOUT = "timeout"
    """The node killed the worker because a task did not stop at its time limit."""
    EVICTED = "evicted"
    """The worker's placement group was removed."""
    OWNER_ENDED = "owner"
    """The client that had leased the worker has ended."""
    JOB_ENDED = "job"
    """The job has ended, so its worker was stopped, or its actor was not started."""
    NODE_LOST = "node"
    """The whole node was lost or has shut down. It is unknown which tasks the worker had started."""
    ACTOR_KILLED = "killed"
    """The head has asked the node to stop the actor."""
    ACTOR_UNSTARTED = "unstarted"
    """The actor's constructor did not start, because one of its arguments must first be created again."""


class WorkerExit(NamedTuple):
    """Why a worker has ended. `cause` completes the sentence "the worker ...". `details` are further sentences."""

    kind: ExitKind
    cause: str
    details: str = ""

    @property
    def text(self) -> str:
        return f"{self.cause}. {self.details}" if self.details else self.cause
