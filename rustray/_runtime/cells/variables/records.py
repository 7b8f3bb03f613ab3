"""What the kernel and the worker of a cell send each other about variables."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from rustray._runtime.cells.variables.parts import Place
from rustray._runtime.cells.variables.random_states import States
from rustray._runtime.cells.variables.sharing import SharedPart
from rustray._runtime.maps.records import Item
from rustray.stable import stable_name

OUTPUTS = "<returned>", "<stored>"
"""The results of a cell without `-o`, after its value: a `Returned`, and the list of the bundles that stay behind."""
BACKGROUND_OUTPUTS = "<waiting>", "<stored>"
"""The same results of a background cell. A later kernel knows by these names that they wait for `%rustray get`."""
IMPORTED_NAME = "__cell_imported__"
"""The variable of a cell with the modules that its first lines import, if the notebook has already imported them."""
FORWARDED_NAME = "__cell_forwarded__"
"""The variable of a cell with its list of `Forwarded`."""


class Import(NamedTuple):
    """`import module as name`, or `from module import member as name`. The member and the name may be "*"."""

    name: str
    module: str
    member: str
    statement: str


class Targets(NamedTuple):
    """What the syntax of a cell says about its variables.

    Attributes
    ----------
    bound
        The names that it may assign.
    edited
        The names whose parts it may assign, as in `df["b"] = 1`.
    edited_paths
        The same names with the attributes that follow them, such as ("plt", "rcParams").
    """

    bound: frozenset[str]
    edited: frozenset[str]
    edited_paths: frozenset[tuple[str, ...]]
    imports: Sequence[Import]


@stable_name("Bundle")
class Bundle(NamedTuple):
    """Variables in one pickle.

    Attributes
    ----------
    reads
        The global variables that the functions in it use.
    places
        Where the notebook has the objects that `item` only refers to.
    copies
        The list of these objects, for a receiver that does not have them.
    """

    names: tuple[str, ...]
    item: Item
    reads: frozenset[str] = frozenset()
    places: Sequence[Place] = ()
    copies: Item | None = None
    is_on_gpu: bool = False

    @property
    def size(self) -> int:
        if self.copies is None:
            return self.item.size
        return self.item.size + self.copies.size


@stable_name("Reason")
class Reason(Enum):
    """Why the notebook does not get a value. Saved runs have the numbers of the members, so add new ones at the end."""

    LARGE = auto()
    ON_GPU = auto()
    KEPT = auto()
    """The notebook keeps its own value, such as a widget. Only for this reason do later cells not get the new value."""
    NOT_PICKLED = auto()
    NOT_LOADED = auto()
    """The kernel cannot unpickle it, for example because a package is missing."""
    NEVER_REPLACED = auto()
    """The cell has changed a module, an object of a module, or a class."""


@stable_name("Stayed")
class Stayed(NamedTuple):
    """Variables that have stayed behind together. `position` is the index of their bundle, if they have one."""

    names: tuple[str, ...]
    reason: Reason
    text: str
    position: int | None = None
    reads: frozenset[str] = frozenset()


@stable_name("Returned")
@dataclass
class Returned:
    """What a cell has done to its variables.

    Attributes
    ----------
    received
        The variables that the cell had at its start.
    changed
        The variables whose old object was changed, or may have been changed by an assignment.
    in_place
        The variables of `changed` that still have their old object.
    value_name
        A variable that has the same object as the value of the cell, or "".
    settings
        The result of `cell_settings.recording_changes`.
    shared
        The objects that the returned variables share with each other, or with other variables of the cell.
    """

    bundles: list[Bundle] = field(default_factory=list)
    stayed: list[Stayed] = field(default_factory=list)
    deleted: set[str] = field(default_factory=set)
    received: set[str] = field(default_factory=set)
    changed: set[str] = field(default_factory=set)
    in_place: set[str] = field(default_factory=set)
    value_name: str = ""
    random_states: States = field(default_factory=dict)
    settings: dict[str, bytes] = field(default_factory=dict)
    shared: Sequence[SharedPart] = ()

    def names(self) -> tuple[str, ...]:
        """Return the variables whose new values have left the worker."""
        names = {name for bundle in self.bundles for name in bundle.names}
        names.update(*(stayed.names for stayed in self.stayed if stayed.position is not None))
        return tuple(sorted(names))


class Forwarded(NamedTuple):
    """Variables that an earlier cell has left behind. `bundles` is an encoded list, or its ref."""

    names: tuple[str, ...]
    bundles: object
    position: int
