"""One interface for all systems that the benchmarks compare."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

Ref = Any
NAMES = ("rustray", "earlier", "ray", "dask", "pool", "monarch", "dragon")
"""All systems. "earlier" is another version of RustRay."""
INSTALLED = ("rustray", "ray", "dask", "pool")
"""The systems that `pip install -e .[bench]` installs. The others need a Python environment of their own."""


def environment(python: str = sys.executable) -> dict[str, str]:
    """Return the environment variables for a process that measures a system with the given Python."""
    # By default, Ray gives its workers a low priority. They would hardly run on a busy machine.
    variables = dict(os.environ, RAY_USAGE_STATS_ENABLED="0", RAY_worker_niceness="0")
    variables.pop("PYTHONDONTWRITEBYTECODE", None)  # would slow down the start of some systems
    # With another Python, `rustray` is the installed package. The workers need only the folder of the benchmarks.
    folder = str(Path(__file__).resolve().parents[2 if python == sys.executable else 1])
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))
    return variables


class System(Protocol):
    """A system, used as its documentation recommends for many small tasks.

    Methods that the system does not support raise NotImplementedError.
    """

    def start(self, workers: int) -> None:
        """Import the library, and start it with this number of worker processes."""

    def stop(self) -> None: ...

    def submitter(self, function: Callable[..., Any]) -> Callable[..., Ref]:
        """Return a function that submits one call of `function`."""

    def submit_many(self, function: Callable[..., Any], arguments: Sequence[tuple[Any, ...]]) -> list[Ref]:
        """Submit one task for each tuple of arguments."""

    def get(self, ref: Ref) -> Any: ...

    def get_many(self, refs: Sequence[Ref]) -> list[Any]: ...

    def put(self, value: Any) -> Ref: ...

    def actor_method(self, cls: type, method: str) -> Callable[[], Ref]:
        """Start an actor, and return a function that calls its method."""

    def nested(self, parents: int, children: int) -> list[int]:
        """Run `parents` tasks. Each submits `children` empty tasks, and returns the number of their results."""


def system(name: str) -> System:
    """Return the system with this name. Its method `start` imports the library."""
    module = "rustray" if name == "earlier" else name
    instance: System = importlib.import_module(f"systems.{module}_system").make()
    return instance
