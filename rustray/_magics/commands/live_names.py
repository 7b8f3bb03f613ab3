"""The names of clusters, cells, actors and tasks that completion offers for the arguments of `%rustray`."""

from typing import Any

import rustray._dashboard as live_panels
from rustray import clusters
from rustray._api.actors import ActorHandle
from rustray._base.errors import RustRayError, UnsupportedError
from rustray._base.model.ids import is_internal_code, is_internal_name, make_object_id, task_of
from rustray._base.wire.messages.queries import ListActorNames
from rustray._cells.kernel.named_cells import CELLS
from rustray._cells.kernel.waiting import waiting_table
from rustray._client.cancellation import unfinished_tasks
from rustray._client.objects import ObjectRef
from rustray._client.session import current, is_connected
from rustray._client.streams import ObjectRefGenerator
from rustray._magics.commands.connect import connected_cluster

CLUSTERS = "clusters"
PANELS = "panels"
LOGS = "logs"
TASKS = "tasks"
VALUES = "values"
WAITING = "waiting"
QUERY_TIMEOUT_S = 0.3
"""Maximum number of seconds that a query waits for the head."""
MAX_NAMES = 20
"""Maximum number of task ids that are offered."""

type Space = dict[str, Any]


def names(kind: str, space: Space) -> list[str]:
    """Return the names of a kind, such as `CLUSTERS`. `space` has the notebook's variables."""
    try:
        return _names(kind, space)
    except RustRayError, OSError:
        return []  # completion shows no errors


def _names(kind: str, space: Space) -> list[str]:
    if kind == CLUSTERS:
        return [cluster.name for cluster in reversed(clusters.list())]
    if kind == PANELS:
        return list(live_panels.PANELS)
    if kind == WAITING:
        table = waiting_table(space)
        background = [cell.name for cell in table.background()]
        return [*background, *table.in_background(), *table.groups(), *table.workspaces]
    cells = space.get(CELLS, {})
    if kind == LOGS:
        cluster = connected_cluster()
        processes = [process.name for process in cluster.processes] if cluster else []
        return [*_variables(space, ObjectRef), *cells, *processes]
    refs = _variables(space, ObjectRef, ObjectRefGenerator)
    if kind == TASKS:
        return [*refs, *cells, *_task_ids()]
    return [*refs, *cells, *_variables(space, ActorHandle), *_actors(), *_task_ids()]


def _actors() -> list[str]:
    if not is_connected():
        return []
    session = current()
    try:
        actors = session.requests.query_within(QUERY_TIMEOUT_S, ListActorNames(session.info["namespace"]))
    except UnsupportedError:
        return []
    return sorted(name for _namespace, name in actors if not is_internal_name(name))


def _variables(space: Space, *types: type) -> list[str]:
    """Return the variables with a value of these types or a list of such values, without IPython's own (such as _3)."""
    variables = []
    for name, value in list(space.items()):
        # `isinstance` would run the code of a proxy, which may load its value or raise an error.
        first = value[0] if type(value) is list and value else value
        if not name.startswith("_") and issubclass(type(first), types):
            variables.append(name)
    return variables


def _task_ids() -> list[str]:
    if not is_connected():
        return []
    session = current()
    tasks = [task for task in unfinished_tasks(session) if not is_internal_code(task.target.name)]
    return [task_of(make_object_id(session.client, task.number, 0)).hex() for task in tasks[:MAX_NAMES]]
