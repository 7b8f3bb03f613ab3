"""Describes modules: an installed package by its version, and any other module by the code in its file."""

from __future__ import annotations

import functools
import importlib.metadata
import importlib.util
import os
import re
import sys
import warnings
from hashlib import sha256
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, FunctionType

from rustray.cache import STARTED, Uncacheable
from rustray.cache.bytecode import CodeFacts, read_code
from rustray.client.functions import code_of

_STANDARD = os.path.dirname(os.__file__)
_seen: dict[str, tuple[bytes, object, list[CodeType]]] = {}
"""The last hash of each own file, with the specification and the code of its module. A reload replaces one of them."""


def find_spec(name: str) -> ModuleSpec | None:
    """Find a module without importing it or its parents."""
    if name in sys.modules:
        return getattr(sys.modules[name], "__spec__", None) if name != "__main__" else None
    parent = name.rpartition(".")[0]
    if not parent:
        return importlib.util.find_spec(name)
    folders = getattr(find_spec(parent), "submodule_search_locations", None)
    return PathFinder.find_spec(name, folders) if folders else None


def package_versions(top: str) -> dict[str, bytes] | None:
    """Return a hash of each package that provides a top-level module, and of each package that these require.

    Return None for an own module: it is not a part of Python, of RustRay or of an installed package.
    """
    spec = find_spec(top)
    if spec is None:
        return {} if top in sys.stdlib_module_names else None
    places = list(spec.submodule_search_locations or ()) or [spec.origin or ""]
    if top == "rustray" or top in sys.stdlib_module_names and not _is_outside_python(places[0]):
        return {}
    versions: dict[str, bytes] = {}
    for folder in map(os.path.dirname, places):  # a namespace package may have installed parts and own parts
        if not os.path.isdir(folder) or not (found := _versions(top, folder, os.stat(folder).st_mtime_ns)):
            return None
        versions |= found
    return versions


def _is_outside_python(place: str) -> bool:
    return os.path.isabs(place) and not place.startswith((_STANDARD, sys.base_exec_prefix + "/lib"))


@functools.lru_cache(1024)
def _versions(top: str, folder: str, changed: int) -> dict[str, bytes] | None:
    """An installation changes the time `changed` of the folder."""
    waiting, versions = list(_providers(folder, changed).get(top, ())), {}
    for package in waiting:
        if (name := package.name) not in versions:
            # The list of files has their hashes, which differ between two commits with the same version.
            versions[name] = sha256(f"{package.version} {package.read_text('RECORD')}".encode()).digest()
            for requirement in package.requires or ():
                if not re.search(r"\bextra\b", requirement):
                    waiting += importlib.metadata.distributions(name=re.split(r"[^\w.-]", requirement)[0])
    return versions or None


@functools.lru_cache(64)
def _providers(folder: str, _changed: int) -> dict[str, list[importlib.metadata.Distribution]]:
    """Return the packages in a folder by their top-level modules. An editable package has its modules elsewhere."""
    providers: dict[str, list[importlib.metadata.Distribution]] = {}
    for package in importlib.metadata.distributions(path=[folder]):
        files = package.read_text("RECORD")
        if files is None and folder.endswith("-packages"):  # from the system's package manager or from conda
            files = package.read_text("top_level.txt") or package.name
        for top in set(re.findall(r"^\w+", files or "", re.MULTILINE)):
            providers.setdefault(top, []).append(package)
    return providers


def read_module(name: str, file: str) -> CodeFacts:
    """Read the source file of an own module. Raises Uncacheable if workers may have an older version of it."""
    with open(file, "rb") as source:
        facts = _compiled(source.read())
    module = sys.modules.get(name)
    if module is None:
        if os.stat(file).st_ctime > STARTED:
            raise Uncacheable(f"{file} was edited, and only tasks import it. Import and reload it here")
        return facts
    now = facts.digests[0], module.__spec__, code_of(name, vars(module))
    digest, spec, code = _seen.get(file, now)
    if digest != now[0] and spec is now[1] and code == now[2]:
        raise _not_reloaded(name, file)
    _seen[file] = now
    return facts


def check_current(function: FunctionType, facts: CodeFacts) -> None:
    """Raise Uncacheable if the file of a function, which `facts` describes, no longer has its code."""
    spec, code = function.__globals__.get("__spec__"), function.__code__
    # Other loaders, such as the loader of pytest, may rewrite the code.
    if spec and isinstance(spec.loader, SourceFileLoader) and code.co_filename == spec.origin:
        if read_code(code).digests[0] not in facts.digests:
            raise _not_reloaded(spec.name, spec.origin)


def _not_reloaded(name: str, file: str) -> Uncacheable:
    return Uncacheable(f"{file} was edited after its import. Call importlib.reload({name})")


@functools.lru_cache(1024)
def _compiled(source: bytes) -> CodeFacts:
    with warnings.catch_warnings(action="ignore"):  # the import shows them
        return read_code(compile(source, "<module>", "exec", dont_inherit=True))
