"""RustRay: distributed computing in notebooks and programs.

import rustray

rustray.init()

@rustray.remote
def square(x):
    return x * x

rustray.get([square.remote(i) for i in range(4)])
"""

import gc as _gc
import importlib
from typing import TYPE_CHECKING

import rustray.system as _system  # noqa: F401  first, because it refuses systems on which other imports would fail

_collects = _gc.isenabled()
_gc.disable()  # it finds nothing during these imports, but would take a tenth of their time
try:
    from rustray import exceptions, kv
    from rustray.api.actors import ActorClass, ActorHandle, method
    from rustray.api.connect import init, is_initialized, shutdown
    from rustray.api.core import (
        available_resources,
        cancel,
        cancel_all,
        cluster_resources,
        get,
        get_actor,
        kill,
        logs,
        nodes,
        put,
        remote,
        wait,
    )
    from rustray.api.debug import debug
    from rustray.api.explain import explain
    from rustray.api.functions import RemoteFunction
    from rustray.api.named_values import (
        alias,
        delete,
        names,
        ref,
        snapshot,
        transact,
        transaction,
        versions,
        watch,
    )
    from rustray.api.profile import profile
    from rustray.api.progress import progress
    from rustray.api.status import status, timeline
    from rustray.client.objects import ObjectRef
    from rustray.client.streams import DynamicObjectRefGenerator, ObjectRefGenerator
    from rustray.errors import MapError
    from rustray.integrations.logging import LoggingConfig
    from rustray.model.ids import ActorID, JobID, NodeID, PlacementGroupID, TaskID, UniqueID, WorkerID
    from rustray.runtime_context import get_gpu_ids, get_runtime_context
    from rustray.serialization import modules as _modules
    from rustray.wire.builds import refuse_changed_modules as _refuse_changed_modules
finally:
    if _collects:
        _gc.enable()

_refuse_changed_modules()
_modules.install()

__version__ = "0.2.0"
ObjectID = ObjectRef

__all__ = [
    "ActorClass",
    "ActorHandle",
    "ActorID",
    "DynamicObjectRefGenerator",
    "JobID",
    "LoggingConfig",
    "MapError",
    "MapResults",
    "NodeID",
    "ObjectID",
    "ObjectRef",
    "ObjectRefGenerator",
    "PlacementGroupID",
    "RemoteFunction",
    "TaskID",
    "UniqueID",
    "WorkerID",
    "Workspace",
    "alias",
    "available_resources",
    "cancel",
    "cancel_all",
    "cluster_resources",
    "debug",
    "delete",
    "exceptions",
    "explain",
    "get",
    "get_actor",
    "get_gpu_ids",
    "get_runtime_context",
    "grid",
    "init",
    "is_initialized",
    "kill",
    "kv",
    "logs",
    "method",
    "names",
    "nodes",
    "per_worker",
    "profile",
    "progress",
    "put",
    "ref",
    "remote",
    "shutdown",
    "snapshot",
    "status",
    "timeline",
    "transact",
    "transaction",
    "versions",
    "wait",
    "watch",
]

ONLY_IN_RAY = frozenset(
    "air autoscaler cpp_function cross_language dag data internal java_function job_submission llm "
    "rllib serve train tune widgets workflow".split()
)
"""The parts of `ray` that `rustray` does not have."""
LOADED_ON_USE = frozenset(
    "actor cloudpickle clusters dashboard experimental runtime_env testing util".split()
)
_MODULE_OF = {
    "map": "maps.function",
    "grid": "maps.inputs",
    "MapResults": "maps.results",
    "per_worker": "worker.loaded_values",
    "Workspace": "workspaces.workspace",
}
"""These names are also loaded on use. `map` is not in `__all__`, so that `import *` does not hide Python's `map`."""

if TYPE_CHECKING:  # with `__getattr__`, type checkers would accept every misspelt name
    from rustray import actor as actor
    from rustray import cloudpickle as cloudpickle
    from rustray import clusters as clusters
    from rustray import errors as errors
    from rustray import experimental as experimental
    from rustray import runtime_context as runtime_context
    from rustray import runtime_env as runtime_env
    from rustray import testing as testing
    from rustray import util as util
    from rustray.api.signatures import DashboardModule
    from rustray.maps.function import map as map
    from rustray.maps.inputs import grid
    from rustray.maps.results import MapResults
    from rustray.worker.loaded_values import per_worker
    from rustray.workspaces.workspace import Workspace

    dashboard: DashboardModule
else:

    def __getattr__(name: str) -> object:
        if name in LOADED_ON_USE:
            return importlib.import_module(f"rustray.{name}")
        if name in _MODULE_OF:
            return getattr(importlib.import_module(f"rustray.{_MODULE_OF[name]}"), name)
        message = f"module 'rustray' has no attribute {name!r}"
        if name in ONLY_IN_RAY:
            message += ". RustRay does not have this part of Ray. See docs/ray.md for the supported parts"
        raise AttributeError(message)


def load_ipython_extension(ipython):  # type: ignore[no-untyped-def]
    """Called by `%load_ext rustray`."""
    importlib.import_module("rustray.notebook.extension").load(ipython)


def unload_ipython_extension(ipython):  # type: ignore[no-untyped-def]
    """Called by `%unload_ext rustray`."""
    importlib.import_module("rustray.notebook.extension").unload(ipython)
