"""Stand-ins in a pickle for the objects that the receiver has from its own import."""

import contextlib
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pickle import PickleBuffer
from typing import Any

import rustray._pickling as serialization
from rustray._base.errors import DeserializationError, SerializationError
from rustray._base.model.atoms import ATOMS
from rustray._integrations import Reduced
from rustray._integrations.cloudpickle import is_importable
from rustray._pickling import modules
from rustray._pickling.hashing import portable_hash
from rustray._pickling.hooks import noted_code
from rustray._pickling.layouts import dict_of, layout_of
from rustray._pickling.local_modules import origins
from rustray._pickling.local_modules.contents import read_contents
from rustray._pickling.local_modules.edits import SetAttribute
from rustray._pickling.local_modules.imports import imports_for
from rustray._pickling.local_modules.labels import describe_leaf, label_of
from rustray._pickling.local_modules.nodes import CODE_KINDS, UNKNOWN, Kind, ObjectNode, read_state
from rustray._pickling.local_modules.scopes import Path, Scope
from rustray.stable import stable_name

# -- in snapshots --------------------------------------------------------------------------------------------


@dataclass
class Imported:
    """A reference to an object of the import. With `generator`, it refers to that random generator in the object."""

    path: Path
    generator: int | None = None

    def load(self) -> object:
        node = self.path.resolve()
        return node.value if self.generator is None else node.generators[self.generator]


@dataclass
class ImportedData:
    """A reference to data of the import in a variable of the notebook, as after `from model import WEIGHTS`.

    A worker's import may create other data, such as other random numbers. Its `signature` then differs, and the
    variable gets the `copy` of the driver's data.
    """

    path: Path
    signature: bytes
    copy: bytes
    buffers: Sequence[Any]

    def load(self) -> object:
        with contextlib.suppress(DeserializationError):
            node = self.path.resolve()
            if signature_of(node) == self.signature:
                return node.value
        return serialization.deserialize(self.copy, self.buffers)


def reduce_library_marker(value: object) -> Reduced | None:
    """Reduce an instance without any state to its name in its module, or in a class of this module."""
    layout = layout_of(type(value))
    if not layout.is_readable or layout.container or layout.slots or layout.is_local or dict_of(value):
        return None
    if type(value).__module__ in modules.MAIN:
        return None
    module = sys.modules.get(type(value).__module__)
    classes = [part for part in modules.variables_of(module).copy().values() if issubclass(type(part), type)]
    for owner in (module, *classes):
        for name, part in getattr(owner, "__dict__", {}).copy().items():
            if part is value:
                return getattr, (owner, name)
    return None


def refer_to_data(node: ObjectNode, scope: Scope) -> Imported | ImportedData:
    """Return a reference to an object of the import, with a copy of its data if a copy could replace it."""
    path = scope.path_of(node)
    if node.kind in (Kind.OBJECT, Kind.OPAQUE) and not scope.belongs_to_library(node):
        if (signature := signature_of(node, is_for_copy=True)) is not None:
            with contextlib.suppress(SerializationError):
                packed = serialization.serialize(node.value)
                if not packed.refs:
                    return ImportedData(
                        path, signature, packed.pickle, list(map(PickleBuffer, packed.buffers))
                    )
    return Imported(path)


def signature_of(root: ObjectNode, *, is_for_copy: bool = False) -> bytes | None:
    """Hash the data that the import has put into an object. Return None if a copy could not replace it.

    With `is_for_copy`, also return None if the copy would contain a memory map.
    """
    digest = portable_hash()
    found = [root]
    seen = {root}
    for node in found:  # the list grows during the loop
        if node.generators or node.is_unique or (is_for_copy and node.has_memory_map):
            return None
        digest.update(label_of(node).encode())
        if node.kind is Kind.OPAQUE:
            digest.update(read_contents(node.value, portable_hash).digest or b"")
        if node.kind is not Kind.OBJECT:
            continue
        # Private attributes are often caches, which depend on the order of imports.
        public = {name: part for name, part in node.state.attributes.items() if name[:1] != "_"}
        is_set = issubclass(type(node.value), set | frozenset)
        leaves = []
        for part in node.state._replace(attributes=public).parts():
            inner = origins.nodes.get(id(part))
            if part is UNKNOWN:
                return None
            if inner is None:
                leaves.append(describe_leaf(part))
            elif inner not in seen and not is_set:
                seen.add(inner)
                found.append(inner)
        digest.update(ascii(sorted(leaves) if is_set else leaves).encode())
    return digest.digest()


# -- in arguments, results and stored values -----------------------------------------------------------------


def reduce_imported(node: ObjectNode) -> Reduced | None:
    """Reduce an object whose identity matters: a marker, or a class without a name. Return None for other objects."""
    value = node.value
    if node.kind in CODE_KINDS:
        attributes = None
        if node.kind is not Kind.CLASS or _has_name_after_import(value):
            return None
    elif (attributes := _attributes_of_marker(node)) is None:
        return None
    local = modules.find(node.module)
    if local is None or local.is_copied or origins.belongs_to_library(node):
        return None
    scope = imports_for([local.name]).scope
    if node not in scope.parents:
        return None
    if noted_code.found is not None:
        noted_code.found.add(local.module)
    if attributes is None:
        return _load_class, (scope.path_of(node),)
    return _load_marker, (scope.path_of(node), type(value), attributes)


def _has_name_after_import(cls: type) -> bool:
    """Return whether other processes find a class by its name. An actor unwraps its class only for itself."""
    module = origins.nodes.get(id(sys.modules.get(cls.__module__)))
    is_wrapped = module is not None and module.state.attributes.get(cls.__qualname__, cls) is not cls
    return is_importable(cls) and not is_wrapped


def _attributes_of_marker(node: ObjectNode) -> dict[str, object] | None:
    """Return the attributes of a marker such as `UNSET = object()`, or None for another object.

    A marker is compared by its identity, so a copy would fail `value is UNSET`. It contains only numbers and strings.
    """
    cls: Any = type(node.value)
    if cls is object:
        return {}
    if node.kind is not Kind.OBJECT or cls.__eq__ is not object.__eq__ or layout_of(cls).has_own_pickle:
        return None
    attributes = read_state(node.value, node.kind).attributes
    attributes.pop("__class__", None)
    return attributes if ATOMS.issuperset(map(type, attributes.values())) else None


@stable_name("imported_class")
def _load_class(path: Path) -> object:
    return path.resolve().value


@stable_name("imported_marker")
def _load_marker(path: Path, cls: type, attributes: dict[str, object]) -> object:
    with contextlib.suppress(DeserializationError):
        node = path.resolve()
        if repr(_attributes_of_marker(node)) == repr(attributes):
            return node.value
    copy: object = object.__new__(cls)
    for name, value in attributes.items():
        SetAttribute(copy, name, value).apply()
    return copy


origins.reduce_imported = reduce_imported
