"""In the kernel: assigns the variables that a cell has returned, and reports what the notebook has not received."""

from __future__ import annotations

import dataclasses
import functools
import sys
from collections.abc import Collection, Iterable, Mapping
from types import ModuleType
from typing import TYPE_CHECKING, Any

from rustray._base.errors import DeserializationError
from rustray._base.model.atoms import ATOMS
from rustray._integrations import class_name
from rustray._integrations.settings.cell_settings import receive_changes
from rustray._pickling.serialization import classes
from rustray._runtime.api import core
from rustray._runtime.cells.variables import pickles
from rustray._runtime.cells.variables.parts import MAX_PARTS, NEAR_PARTS, parts_of
from rustray._runtime.cells.variables.random_states import write_states
from rustray._runtime.cells.variables.records import Bundle, Reason, Returned, Stayed
from rustray._runtime.cells.variables.sharing import separation_sentences
from rustray._runtime.maps.records import encode
from rustray._ui.notebook.named_cells import CELLS
from rustray._ui.notebook.variables.background import BackgroundCell
from rustray._ui.notebook.variables.left_behind import Group, left_behind

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell

CONFLICT = "the notebook has assigned or changed it since the start of {}"


def user_variables(shell: InteractiveShell) -> dict[str, object]:
    """Return the variables of the notebook, without those of IPython, such as `Out` and `_3`."""
    hidden = shell.user_ns_hidden
    return {
        name: value
        for name, value in shell.user_ns.copy().items()
        if name not in hidden or hidden[name] is not value
    }


def receive(
    shell: InteractiveShell, cell: str, returned: Returned, stored: object, conflicts: Collection[str] = ()
) -> dict[str, object]:
    """Update the notebook after a cell, and return the new values. `stored` is described at `Group.bundles`.

    `conflicts` are the variables that the notebook has assigned since the start of the cell. They keep their values.
    """
    space = shell.user_ns
    table = left_behind(space)
    count = sum(stayed.position is not None for stayed in returned.stayed)
    in_place = frozenset(returned.in_place)
    groups = []
    # The worker has decided whether a change inside a module needs a note.
    modules = {name for name in in_place if issubclass(type(space.get(name)), ModuleType)}
    fixed = {name for name in in_place - modules if name in space and _belongs_to_module(space[name])}
    for stayed in returned.stayed:
        if stayed.reason is Reason.NEVER_REPLACED:
            fixed.update(stayed.names)
        elif stayed.position is None:
            groups.append(Group(cell, stayed))
        else:
            groups.append(Group(cell, stayed, stored, count, in_place))

    originals = {name: space[name] for name in returned.received if name in space and name not in conflicts}
    values: dict[str, object] = {}
    for bundle in returned.bundles:
        try:
            loaded = _load(bundle, space, originals)
        except Exception as error:  # the class of a value may raise any error
            reason = error.reason if isinstance(error, DeserializationError) else repr(error)
            stayed = Stayed(bundle.names, Reason.NOT_LOADED, reason, 0, bundle.reads)
            groups.append(Group(cell, stayed, encode([bundle], cell), in_place=in_place))
            continue
        skipped = tuple(name for name in loaded if name in conflicts and not _has(space, name, loaded[name]))
        if skipped:
            stayed = Stayed(skipped, Reason.KEPT, "", 0, bundle.reads)
            groups.append(Group(cell, stayed, encode([bundle], cell), in_place=in_place))
        values |= {name: value for name, value in loaded.items() if name not in conflicts}

    # An object that is pickled by its name, such as a logger, arrives without its changes.
    fixed |= {name for name in in_place - modules if name in values and values[name] is space.get(name)}
    untouched = fixed & in_place
    values = {name: value for name, value in values.items() if name not in untouched}
    groups = [part for group in groups for part in _divided(group, conflicts, untouched)]
    write_states(returned.random_states)
    receive_changes(returned.settings)
    _update(shell, values, returned.deleted.difference(conflicts), returned.changed)
    unchanged = {name: value for name, value in originals.items() if name not in returned.names()}
    sentences = separation_sentences(returned.shared, unchanged | values)
    # The table has one value for each variable, and a value that later cells use must stay in it.
    if occupied := table.newest().keys() & conflicts & set(returned.names()):
        sentences.append(f"Skipped {_listed(sorted(occupied))} of {cell}: a newer value is on the cluster.")
        groups = [part for group in groups for part in _divided(group, conflicts, occupied)]
    for group in groups:
        table.add(group)
    _report(sentences + _stayed_sentences([group.stayed for group in groups], fixed, space))
    return values


def receive_background(shell: InteractiveShell, cell: BackgroundCell, forced: Collection[str]) -> list[str]:
    """Update the notebook after a background cell, and return the new names. The `forced` ones are never skipped."""
    space = shell.user_ns
    returned: Returned = core.get(cell.refs[1])
    conflicts = cell.conflicts(space, returned.received)
    conflicts -= set(returned.names()).intersection(forced)
    inherited = {}
    for later in left_behind(space).background():
        if later.state.started > cell.state.started:
            later.compare(space)
            inherited[later] = set(returned.names()) - later.assigned
    values = receive(shell, cell.name, returned, cell.refs[2], conflicts)
    for later, names in inherited.items():
        later.inherit(names, space)
    return sorted(values)


def _has(space: dict[str, object], name: str, value: object) -> bool:
    return name in space and space[name] is value


def _divided(group: Group, conflicts: Collection[str], dropped: Collection[str]) -> list[Group]:
    """Return a group without the `dropped` variables. The `conflicts` get a group of their own."""
    names = [name for name in group.stayed.names if name not in dropped]
    newest = group.stayed._replace(names=tuple(name for name in names if name not in conflicts))
    kept = group.stayed._replace(names=tuple(name for name in names if name in conflicts), reason=Reason.KEPT)
    if kept.position is not None:
        kept = kept._replace(text=CONFLICT.format(group.cell))
    return [dataclasses.replace(group, stayed=stayed) for stayed in (newest, kept) if stayed.names]


def fetch(shell: InteractiveShell, names: Iterable[str]) -> list[str]:
    """Assign variables that have stayed behind, with those that share objects with them. Return all these names."""
    groups = left_behind(shell.user_ns).groups()
    values: dict[str, object] = {}
    changed: set[str] = set()
    for name in names:
        if name not in values:
            group = groups[name]
            loaded = _load(group.fetch(name), shell.user_ns, {})
            values |= {other: value for other, value in loaded.items() if groups.get(other) is group}
            changed |= group.in_place
    _update(shell, values, (), changed)
    return list(values)


def _load(bundle: Bundle, space: dict[str, Any], originals: Mapping[str, object]) -> dict[str, object]:
    with classes.recording() as updates:
        values = pickles.load(bundle, space, originals)
    for update in updates:
        if update.cls.__module__ == "__main__":
            classes.adopt(update.cls)
    return values


def _update(
    shell: InteractiveShell, values: dict[str, object], deleted: Collection[str], changed: set[str]
) -> None:
    space = shell.user_ns
    replaced = {name: space[name] for name in sorted(changed) if name in values and name in space}
    space.update(values)
    for name in deleted:
        space.pop(name, None)
    left_behind(space).forget([*values, *deleted])
    if replaced:
        _report(_holder_sentences(replaced, values, user_variables(shell)))


def _holder_sentences(
    replaced: dict[str, object], values: dict[str, object], variables: dict[str, object]
) -> list[str]:
    """Name the variables that would have seen a change, if the cell had run in the notebook."""
    others = {
        name: _memory_of({name: value}, NEAR_PARTS)
        for name, value in variables.items()
        if type(value) not in ATOMS and name not in values and name != CELLS and not name.startswith("__")
    }
    still_used = _memory_of(values, MAX_PARTS)
    sentences = []
    for name, old in replaced.items():
        outdated = _memory_of({name: old}, MAX_PARTS, have_changed=True) - still_used
        if holders := [other for other, ids in others.items() if not ids.isdisjoint(outdated)]:
            sentences.append(
                f"`{name}` is now a copy. The old object, or a part of it, is still in {_listed(holders)}."
            )
    return sentences


def _memory_of(variables: dict[str, object], limit: int, *, have_changed: bool = False) -> set[int]:
    """Return the ids of the parts of variables. A view of a NumPy array counts as that array."""
    ids = set()
    for part in parts_of(variables, limit, have_changed=have_changed).values():
        value: Any = part.value
        if class_name(type(value)) == "numpy.ndarray" and type(value.base) is type(value):
            value = value.base
        ids.add(id(value))
    return ids


def _stayed_sentences(groups: list[Stayed], fixed: set[str], space: dict[str, object]) -> list[str]:
    sentences = []
    stored = []
    for stayed in groups:
        if stayed.reason is Reason.NOT_LOADED:
            sentences.append(
                f"The new {_listed(stayed.names)} cannot be loaded in the notebook: {stayed.text.rstrip('.')}."
            )
        elif stayed.position is not None:
            stored.append(stayed)
        elif older := [name for name in stayed.names if name in space]:
            sentences.append(
                f"The notebook keeps its old {_listed(older)}, because the new value cannot be pickled."
            )
    if fixed:
        sentences.append(
            f"The changes to {_listed(sorted(fixed))} have not reached the notebook. Make them in a local cell, "
            "or with %%remote --setup."
        )
    if stored:  # last, so that nothing follows the command
        described = ", ".join(f"{_listed(stayed.names)} ({stayed.text})" for stayed in stored)
        names = " ".join(stayed.names[0] for stayed in stored)
        sentences.append(f"Not copied to the notebook: {described}. To fetch: %rustray get {names}")
    return sentences


def _listed(names: Collection[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _report(sentences: list[str]) -> None:
    # Not a warning: many notebooks turn all warnings off, and would then continue silently with old values.
    if sentences:
        print("rustray:", *sentences, file=sys.stderr)


def _belongs_to_module(value: object) -> bool:
    """Return whether a module has this object, as after `from matplotlib import rcParams`."""
    module = _modules_by_object(len(sys.modules)).get(id(value))
    return module is not None and id(value) in map(id, list(vars(module).values()))


@functools.lru_cache(maxsize=1)
def _modules_by_object(_count: int) -> dict[int, ModuleType]:
    """The search takes longer than a quick cell, so it is repeated only when the number of modules has changed."""
    modules: dict[int, ModuleType] = {}
    for module in sys.modules.copy().values():
        # IPython puts the last output into `builtins`.
        if type(module) is ModuleType and module.__name__ not in ("__main__", "builtins"):
            modules |= dict.fromkeys(map(id, list(vars(module).values())), module)
    return modules
