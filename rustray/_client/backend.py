"""The interface (or *seam*) between a session and its cluster.

A `Session` owns objects, tasks, arguments, streams, retries and cancellation on every cluster. Its `Backend` finds
workers, stores large values, and answers queries. `_client.node_backend` is the backend of RustRay's own clusters, and
`_engines.backend` the backend of Ray and Dask.

Code above the seam uses only `Backend`, `Target`, `Runner` and the states of a `Task`. Where it must differ between
clusters, it reads a fact of the backend, such as `has_store`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

from rustray._base.model.options import TaskOptions
from rustray._base.wire.messages.directions import ClientToNode
from rustray._base.wire.messages.specs import ClassSpec, HandleSpec
from rustray._base.wire.messages.tasks import Streamed
from rustray._client.actor_target import ActorTarget
from rustray._client.blocks import Store
from rustray._client.functions import Code
from rustray._client.reactor import Awaited
from rustray._client.records import Entry, Target, Task

if TYPE_CHECKING:
    from rustray._client.session import Session


class Backend(Protocol):
    """The cluster of one session. Any thread may call the methods.

    The attributes are the facts in which clusters differ. Code asks for the fact that it depends on.
    """

    name: str
    """The kind of cluster in messages: "RustRay", "Ray" or "Dask"."""
    has_head: bool
    """A head knows the actors and runs of all programs, and keeps named values and `rustray.kv`."""
    has_nodes: bool
    """Each machine runs a node of RustRay, with an id, labels and a folder. Clients have a socket to their node."""
    has_leases: bool
    """Our scheduler lends workers to the client. So the client alone decides when a task runs, stops or runs again."""
    has_store: bool
    """Large values are in shared memory, where reading them or passing them on costs no copy."""
    owns_workers: bool
    """RustRay starts, limits and ends the worker processes. Each actor has its own process."""
    shares_files: bool
    """Workers import the driver's modules from files. On its machine, they are known to use its folder."""
    outlives_kernel: bool
    """The cluster hosts the cell server, so the runs of a notebook continue after its kernel has ended."""
    can_inspect: bool
    """A worker can be reached while it runs: for `peek`, `debug`, curves and the repair of an actor."""

    def open_store(self, session: Session) -> Store:
        """Return the store for large values. The session's `objects` and `requests` already exist."""

    def attach(self, session: Session) -> None:
        """Prepare to serve a session whose parts have all been created."""

    def start(self, timeout: float) -> None:
        """Join the cluster within `timeout` seconds."""

    def send(self, *messages: ClientToNode) -> None:
        """Take messages about objects and actors, and queries. A backend ignores the messages that it does not need."""

    def wait(self, awaited: Awaited, timeout: float | None) -> bool:
        """Block the user's code, as `Reactor.wait` does."""

    # -- tasks -----------------------------------------------------------------------------------------

    def check_options(self, options: TaskOptions) -> None:
        """Raise UnsupportedError if this cluster cannot run tasks with these options."""

    def prepare_stream(self, stream: Streamed) -> None:
        """Prepare for a generator task, or raise UnsupportedError."""

    def awaits_arguments(self, task: Task) -> bool:
        """Return whether the cluster itself waits for the arguments of a task. Otherwise the session waits."""

    def function(self, key: bytes, code: Code, spec: ClassSpec) -> Target:
        """Return the target of the scheduling class with this key. It exists as long as something refers to it."""

    def slots(self, function: Target) -> int:
        """Return how many tasks of a function can run at once, without a request for further workers."""

    def set_backlog(self, function: Target, calls: int, call_s: float, workers: int) -> None:
        """A map has not submitted this many calls yet. Each is expected to take `call_s` seconds.

        Our own cluster grows to the `workers` that the map wants. An engine chooses its size from the calls.
        """

    def use_last_worker(self, function: Target) -> None:
        """Let a function with one task, such as a cell, use the worker of the last such function, if that is free."""

    def functions(self) -> Sequence[Target]:
        """Return the results of `function` that still exist."""

    def actor(self, entry: Entry, handle: HandleSpec) -> ActorTarget:
        """Return a new target for the calls of an actor."""

    def without_worker(self) -> list[Task]:
        """Return the first task of each target that is known to have no worker process. The caller has the lock."""

    # -- time, and the end -----------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Called about ten times a second."""

    def on_alarm(self, now: float) -> None:
        """The time `Reactor.alarm` is reached."""

    def fail_all(self, error: bytes) -> None:
        """Let the tasks of all functions fail, because the session has ended."""

    def send_rest(self) -> None:
        """Report all counters, because this process is about to leave."""

    def abandon(self) -> None:
        """Release the parent's resources in a forked child, without sending anything."""

    def close(self) -> None: ...
