"""The kernel's table of the variables whose newest values are not in the notebook."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any

from rustray._base.errors import OptionError, TaskError
from rustray._runtime.api import core
from rustray._runtime.cells.variables.pickles import names_read_by
from rustray._runtime.cells.variables.records import Bundle, Forwarded, Reason, Stayed
from rustray._runtime.client.objects import ObjectRef
from rustray._runtime.client.session import Session, current_or_none
from rustray._runtime.maps.records import decode
from rustray._ui.notebook.variables.background import BackgroundCell

TABLE_NAME = "__rustray_left_behind__"
"""The table is a variable of the notebook, so that `%reset` frees its values."""
_UNDEFINED = re.compile(r"name '(\w+)' is not defined")
_MISSING = object()


@dataclass(eq=False)
class Group:
    """Variables that one cell has left behind together.

    Attributes
    ----------
    bundles
        The encoded list of all bundles of that cell, or its ref. `count` is the length of the list.
    in_place
        See `Returned.in_place`.
    """

    cell: str
    stayed: Stayed
    bundles: object = None
    count: int = 1
    in_place: frozenset[str] = frozenset()
    session: Session | None = field(default_factory=current_or_none)

    def position(self, name: str) -> int:
        """Return the index of the bundle. Raises OptionError if the value of the variable does not exist."""
        if self.stayed.position is None:
            raise OptionError(self.advice(name))
        if type(self.bundles) is ObjectRef and self.session is not current_or_none():
            raise OptionError(
                f"The new value of `{name}` was on a cluster that this notebook has left. Run {self.cell} again."
            )
        return self.stayed.position

    def fetch(self, name: str) -> Bundle:
        position = self.position(name)
        bundle: Bundle
        if type(self.bundles) is ObjectRef and self.count > 1:
            # The other bundles may be huge, and the kernel may be behind a slow link.
            bundle = core.get(core.remote(num_cpus=0)(fetch_variable).remote(self.bundles, position))
        else:
            bundle = decode(self.bundles)[position]
        return bundle

    def advice(self, name: str) -> str:
        if self.stayed.position is None:
            return (
                f"`{name}` of {self.cell} could not leave its worker: {self.stayed.text}. Create it in the cell that "
                "uses it, or run both cells in a workspace: %%remote -w NAME"
            )
        return (
            f"`{name}` of {self.cell} has stayed on the cluster ({self.stayed.text}). To fetch it: "
            f"%rustray get {name}"
        )


def fetch_variable(bundles: list[Bundle], position: int) -> Bundle:
    return bundles[position]


@dataclass
class _Entry:
    """`old` is the notebook's value at the end of the cell. `is_edited`: a local cell has assigned a part of it."""

    group: Group
    old: object
    is_edited: bool = False


class LeftBehind:
    """An entry lasts until the notebook assigns or deletes its variable.

    Attributes
    ----------
    workspaces
        For each variable, the workspace that has assigned it after all other cells.
    has_had_background
        Whether a background cell was ever added. If not, an earlier kernel may have some.
    """

    def __init__(self, space: dict[str, Any]) -> None:
        self._space = space
        self._entries: dict[str, _Entry] = {}
        self._dropped: dict[str, str] = {}  # why a cell has neither returned nor stored a variable
        self._background: dict[str, BackgroundCell] = {}
        self.workspaces: dict[str, str] = {}
        self.has_had_background = False

    def add_background(self, cell: BackgroundCell) -> None:
        """A cell replaces an older cell of the same name."""
        self.has_had_background = True
        other = self._background.get(cell.name)
        if other is None or other.state.started < cell.state.started:
            self._background[cell.name] = cell

    def remove_background(self, name: str) -> None:
        self._background.pop(name, None)

    def background(self) -> list[BackgroundCell]:
        """Return the cells for which `%rustray get` has something to do, the oldest first."""
        for cell in list(self._background.values()):
            is_arriving = any(thread.is_alive() for thread in cell.arrivals)
            is_complete = cell.state.is_success and not (cell.returns_variables or is_arriving)
            if is_complete or cell.session is not current_or_none():
                self.remove_background(cell.name)
        return sorted(self._background.values(), key=lambda cell: cell.state.started)

    def waiting(self) -> dict[str, str]:
        """Return the newest background cell of each variable that the notebook has not assigned since."""
        return {
            name: cell.name
            for cell in self.background()
            for name in cell.names()
            if name not in cell.assigned
        }

    def add(self, group: Group) -> None:
        self.forget(group.stayed.names)
        for name in group.stayed.names:
            self._entries[name] = _Entry(group, self._space.get(name, _MISSING))

    def note_dropped(self, cell: str, names: Iterable[str]) -> None:
        for name in names:
            self._dropped[name] = (
                f"`{name}` existed only on the worker of {cell}. A cell with -o or --map returns only the "
                f"variables of -o. Run it again with -o {name}"
            )

    def note_failed(self, cell: str, names: Iterable[str]) -> None:
        for name in names:
            self._dropped[name] = (
                f"{cell} has not finished, so it has not returned `{name}`. Run that cell again."
            )

    def note_edited(self, names: Collection[str]) -> None:
        for cell in self.background():
            cell.note_assigned(names)
        for name in self._entries.keys() & names:
            self._entries[name].is_edited = True

    def forget(self, names: Collection[str]) -> None:
        """These variables have got newer values."""
        for cell in self.background():
            cell.note_assigned(names)
        for name in names:
            self._remove(name)
            self._dropped.pop(name, None)
            self.workspaces.pop(name, None)

    def _remove(self, name: str) -> None:
        removed = self._entries.pop(name, None)
        if removed is not None and all(entry.group is not removed.group for entry in self._entries.values()):
            removed.group.bundles = None  # the traceback of a refused cell may keep the group

    def groups(self) -> dict[str, Group]:
        """Return the group of each variable, after removing the entries that are out of date."""
        for name, entry in list(self._entries.items()):
            if self._space.get(name, _MISSING) is not entry.old:
                self._remove(name)
        return {name: entry.group for name, entry in list(self._entries.items())}

    def newest(self) -> dict[str, Group]:
        """Return the `groups` whose values replace those of the notebook in later remote cells."""
        return {
            name: group
            for name, group in self.groups().items()
            if group.stayed.reason is not Reason.KEPT
            # If neither an old nor a new value exists, a real use raises NameError.
            and (group.stayed.position is not None or name in self._space)
        }

    def needed_by(self, names: Iterable[str], hidden: Iterable[str] = ()) -> dict[str, Group]:
        """Return the newly assigned variables that code with these global names may read, also through functions."""
        groups = self.newest()
        if not groups:
            return {}
        needed = {}
        seen = set(hidden)
        waiting = set(names) - seen
        while waiting:
            name = waiting.pop()
            seen.add(name)
            if name in groups:
                needed[name] = groups[name]
                waiting |= groups[name].stayed.reads - seen
            elif name in self._space:
                waiting |= names_read_by(self._space[name], self._space) - seen
        return needed

    def reminder(self, names: Iterable[str], hidden: Iterable[str] = ()) -> str:
        """Return a message if code with these global names reads a variable that a background cell has not brought."""
        waiting = self.waiting()
        if not waiting:
            return ""
        read = set(names).difference(hidden)
        # Each local cell comes here, so other values are not searched for their functions.
        for name in read.copy():
            if type(self._space.get(name)) is FunctionType:
                read |= names_read_by(self._space[name], self._space).difference(hidden)
        old = sorted(read & waiting.keys() & self._space.keys())
        if not old:
            return ""
        described = ", ".join(f"`{name}`" for name in old)
        cells = shlex.join(dict.fromkeys(waiting[name] for name in old))
        return f"This cell reads the old {described}. To fetch the result of the background cell: %rustray get {cells}"

    def forward(self, needed: dict[str, Group]) -> list[Forwarded]:
        """Return how a worker gets these variables, and the others of their groups. Raises OptionError."""
        groups = self.groups()
        forwarded = {}
        for name, group in needed.items():
            position = group.position(name)
            if self._entries[name].is_edited:
                raise OptionError(
                    f"%%remote: the notebook has changed its old `{name}`, but {group.cell} has left a newer value "
                    f"on the cluster. Choose the newer value with %rustray get {name}, or the notebook's value with "
                    f"{name} = {name}"
                )
            names = tuple(other for other in group.stayed.names if groups.get(other) is group)
            forwarded[group] = Forwarded(names, group.bundles, position)
        return list(forwarded.values())

    def hint(self, error: BaseException | None) -> str:
        """Return where the variable of a NameError is, or "". The error may come from a task."""
        if isinstance(error, TaskError):
            error = error.cause
        if not isinstance(error, NameError) or not (match := _UNDEFINED.match(str(error))):
            return ""
        return self.advice(match[1])

    def advice(self, name: str) -> str:
        if cell := self.waiting().get(name):
            return f"`{name}` belongs to a background cell. To fetch it: %rustray get {shlex.quote(cell)}"
        if name in self.workspaces:
            return f"`{name}` is in the workspace {self.workspaces[name]!r}. To fetch it: %rustray get {name}"
        if group := self.groups().get(name):
            return group.advice(name)
        return self._dropped.get(name, "")


def left_behind(space: dict[str, Any]) -> LeftBehind:
    """Return the table of the notebook with these variables."""
    if TABLE_NAME not in space:
        space[TABLE_NAME] = LeftBehind(space)
    table: LeftBehind = space[TABLE_NAME]
    return table
