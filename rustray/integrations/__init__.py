"""What RustRay knows about other libraries. Each library has one file, with the name of its top-level package.

A file is imported only after its library, so a library that the program does not use costs nothing. To add a library,
write its file and add it to the lists below. docs/libraries.md describes the results for users.

| listed in | the file defines | purpose |
|---|---|---|
| `WITH_REDUCERS` | `find_reducer(kind) -> Reducer or None` | pickles values better than their library does |
| `WITH_CLASS_CHECKS` | `check_class(cls)` | raises `NotSendable` for a class that cannot be sent with its code |
| `WITH_SETTINGS` | `SETTINGS`, a `SettingsAccess` | lets `%%remote` cells use the settings of the notebook |
| `WITH_WORKER_SETUP` | `set_up_worker(publish)` | adapts the library after a worker has imported it |

A reducer must never be worse than the library's own pickle. If it cannot be faithful, it raises `NotSendable`.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator, Mapping
from types import ModuleType
from typing import Any, NamedTuple

WITH_REDUCERS = frozenset(
    {
        *("anndata", "astropy", "bokeh", "cvxpy", "h5py", "ipywidgets", "jaxlib", "numpy"),
        *("pint", "polars", "pyarrow", "rdkit", "scipy", "sqlalchemy", "torch"),
    }
)
"""The packages of the classes. A file is also asked about subclasses from other packages."""
WITH_CLASS_CHECKS = frozenset({"_ctypes", "msgspec", "numba", "sqlalchemy"})
"""The packages of the base classes or metaclasses."""
WITH_SETTINGS = (
    *("altair", "bokeh.io.state", "decimal", "logging", "matplotlib", "numpy", "pandas", "plotly.io"),
    *("rdkit.Chem", "sklearn", "torch"),
)
"""The modules that have the settings."""
WITH_WORKER_SETUP = ("comm", "cvxpy", "joblib.parallel", "matplotlib", "tqdm.notebook")
"""The modules after whose import the setup runs."""

_FILES = {"_ctypes": "ctypes", "jaxlib": "jax"}
"""The files for packages that are a part of another library."""

Reduced = tuple[object, ...] | str
"""The result of `__reduce__`."""
Reducer = Callable[[Any], Reduced]
Settings = dict[str, Any]
Publish = Callable[..., None]
"""Called with the type and the content of a Jupyter message."""

SMALL_BYTES = 64 << 10
"""Up to this size, sharing the memory of a value saves nothing."""


class NotSendable(TypeError):
    """A value would not arrive as it is. The text has the reason and says what to do."""


class SettingsAccess(NamedTuple):
    """How to read and set the settings of a library."""

    read: Callable[[], Settings]
    """Returns the settings that differ from the defaults, where the library knows its defaults."""
    apply: Callable[[Settings], object]
    read_one: Callable[[str], object] | None = None
    """Returns one setting. It is needed if `apply` does not reset the settings that `read` has left out."""


_loaded: dict[str, ModuleType] = {}


def integration(module: str) -> ModuleType:
    """Return the file for a module of a library, such as "rdkit.Chem"."""
    loaded = _loaded.get(module)
    if loaded is None:
        loaded = _loaded[module] = importlib.import_module(integration_name(module))
    return loaded


def integration_name(module: str) -> str:
    package = module.partition(".")[0]
    return f"{__name__}.{_FILES.get(package, package)}"


def find_reducer(kind: type) -> Reducer | None:
    """Return the reducer for instances of a class, or None if the class's own `__reduce__` is used."""
    for package in _packages(kind.__mro__[:-1], WITH_REDUCERS):
        reducer: Reducer | None = integration(package).find_reducer(kind)
        if reducer is not None:
            return reducer
    return None


def check_class(cls: type) -> None:
    """Raise NotSendable if a copy of the attributes of a class would not give the same class."""
    for package in _packages((type(cls), *cls.__mro__[:-1]), WITH_CLASS_CHECKS):
        integration(package).check_class(cls)


def _packages(classes: tuple[type, ...], listed: frozenset[str]) -> Iterator[str]:
    for cls in classes:
        package = str(cls.__module__).partition(".")[0]
        if package in listed:
            yield package


def class_not_sendable(cls: type, description: str) -> NotSendable:
    """Return the error of a `check_class`. `description` is a text such as "a Struct of msgspec"."""
    return NotSendable(
        f"the class {cls.__name__} is {description}, and such a class cannot be sent with its code. Define it in a "
        "module that the workers can import, or create and use it only inside the task."
    )


def class_name(kind: type) -> str:
    """Return the full name of a class. A file can compare it without importing more of its library."""
    return f"{kind.__module__}.{kind.__name__}"


def pickles_like(kind: type, base: type) -> bool:
    """Return whether a subclass has left all pickle methods of `base` as they are."""
    methods = "__reduce_ex__", "__reduce__", "__getstate__", "__setstate__"
    return all(getattr(kind, name, None) is getattr(base, name, None) for name in methods)


def set_attributes(value: object, attributes: Mapping[str, object]) -> None:
    """Restore attributes without the `__setstate__` of the class. It is the sixth item of a reducer's result."""
    value.__dict__.update(attributes)
