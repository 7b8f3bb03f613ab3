"""Finds the small public variables to which a worker's import has given other values, such as the time of the import.

That may be wanted, as for a device or a scratch folder. So the values stay as they are, and the user gets a note.
"""

from __future__ import annotations

import datetime
import functools
import marshal
import os
import zlib
from collections.abc import Collection
from pathlib import PurePath
from types import CodeType
from typing import Any

from rustray._base.model.atoms import ATOMS
from rustray._base.wire.messages.tasks import ModuleNote
from rustray._integrations import class_name
from rustray._pickling.serialization import modules
from rustray._pickling.serialization.bindings import Bindings
from rustray._pickling.serialization.local import baseline, notes, origins
from rustray._pickling.serialization.local.contents import read_contents
from rustray._pickling.serialization.local.labels import describe_leaf
from rustray._pickling.serialization.local.nodes import Kind, ObjectNode
from rustray._pickling.serialization.local.reach import Reach

MAX_PARTS = 1000
"""A variable is small if it has at most this many items and attributes in all."""
_MAX_CHARACTERS = 1000

_Variable = tuple[str, str]
"""The names of a module and of its variable."""


def _text_of(value: Any, edited: Collection[ObjectNode] = ()) -> str | None:
    """Describe small data as the import has left it. Return None for other values."""
    texts = []
    parts = [value]
    for part in parts:  # the list grows during the loop
        cls = type(part)
        node = origins.nodes.get(id(part))
        if cls in (str, bytes):
            texts.append(repr(part[:_MAX_CHARACTERS]))
        elif cls in ATOMS:
            texts.append(describe_leaf(part))
        elif issubclass(cls, PurePath | datetime.date) or class_name(cls) == "uuid.UUID":
            texts.append(str(part))
        elif node is None and cls is tuple and len(part) <= MAX_PARTS:
            parts += part
        elif node is None or node in edited or node.is_unique:
            return None
        elif class_name(cls) == "numpy.ndarray" and part.size <= MAX_PARTS and not part.dtype.hasobject:
            if read_contents(part).digest != node.digest:
                return None
            texts.append(repr(part.tolist()))
        elif node.kind is not Kind.OBJECT or len(parts) + len(node.state.items or ()) > MAX_PARTS:
            return None
        elif cls is set:
            texts += sorted(map(describe_leaf, node.state.parts()))
        else:
            public = {name: inner for name, inner in node.state.attributes.items() if name[:1] != "_"}
            items = node.state.items
            # A table for look-ups is often made from a set, and its order rarely matters.
            if isinstance(items, dict):
                # No key is looked up, because its hash may have changed since the import, as in SymPy.
                for pair in sorted(items.items(), key=lambda pair: describe_leaf(pair[0])):
                    parts += pair
                items = None
            parts += node.state._replace(attributes=public, items=items).parts()
    return ascii(texts)


def _imported_variables(module: str) -> dict[str, object]:
    """Return the variables of a module as its import has left them."""
    local = modules.find(module)
    if local is None or (node := origins.nodes.get(id(local.module))) is None:
        return {}
    return node.state.attributes


def _location(module: str) -> tuple[str, str]:
    return os.uname().nodename, modules.recorded[module].source.file


def describe(names: tuple[str, ...]) -> bytes:
    """In the driver, return the checksums of the small public variables of these modules."""
    return _describe(names, baseline.version)


@functools.lru_cache(maxsize=16)
def _describe(names: tuple[str, ...], _version: int) -> bytes:
    rows = []
    for module in names:
        texts = {
            name: _text_of(value) for name, value in _imported_variables(module).items() if name[:1] != "_"
        }
        if checksums := {name: zlib.crc32(text.encode()) for name, text in texts.items() if text}:
            rows.append((module, _location(module), checksums))
    return zlib.compress(marshal.dumps(rows, 2), 1)


@functools.lru_cache(maxsize=16)
def _differing(described: bytes, _version: int) -> tuple[_Variable, ...]:
    """In a worker, return the variables whose checksums differ from the result of the driver's `describe`."""
    variables = []
    for module, location, checksums in marshal.loads(zlib.decompress(described)):
        for name, value in _imported_variables(module).items():
            if name not in checksums or (text := _text_of(value)) is None:
                continue
            # On another machine or in another folder, paths are expected to differ.
            is_other_path = "/" in text and location != _location(module)
            if zlib.crc32(text.encode()) != checksums[name] and not is_other_path:
                variables.append((module, name))
    return tuple(variables)


_searched: set[int] = set()
"""The hashes of the differences and code that were already searched. `Reach` is too slow to run for each task."""


def report_differences(described: bytes, value: Any, cell: CodeType | None) -> None:
    """In a worker, send the note for the variables that the `value` of a snapshot reads."""
    if not (variables := _differing(described, baseline.version)):
        return
    function = value
    if type(value) is functools.partial:
        function = value.func
    code = cell or getattr(function, "__code__", None)
    search = hash((described, code, id(type(function))))
    if search in _searched:
        return
    _searched.add(search)

    def start(bindings: Bindings) -> None:
        if cell is None:
            bindings.add_values([value])
        else:
            bindings.add_cell(cell, value)

    reach = Reach(start)
    edited = baseline.changed_states()
    names = []
    for module, name in variables:
        owner = modules.recorded[module].module
        imported = _imported_variables(module)[name]
        is_unchanged = modules.variables_of(owner).get(name) is imported and _text_of(imported, edited)
        if is_unchanged and reach.seems_to_read(owner, name):
            names.append(f"{module}.{name}")
    if names:
        notes.send(ModuleNote(notes.other_constants_text(names), topics=names, is_advice=True))
