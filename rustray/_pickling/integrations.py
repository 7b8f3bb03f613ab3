"""The former name of `rustray._integrations`. Only the pickles of earlier versions import it.

Version 0.2 has stored the real modules of its reducers, and version 0.3 has done so for memory maps.
"""

from __future__ import annotations

import functools
import pkgutil
import sys
from types import ModuleType

from rustray._integrations import set_attributes as set_attributes
from rustray.stable import NAMES_BY_MODULE


def _moved_name(module: str, name: str) -> object:
    # Tools such as `inspect` probe all modules for `__file__`. That must not import each library.
    if name.startswith("__"):
        raise AttributeError(name)
    return pkgutil.resolve_name(f"rustray.{module}:{name}")


def _add_aliases() -> None:
    for module in (*NAMES_BY_MODULE, "_integrations.numpy_memmap"):
        if module.startswith("_integrations."):
            alias = ModuleType(__name__ + module.removeprefix("_integrations"))
            vars(alias)["__getattr__"] = functools.partial(_moved_name, module)
            sys.modules[alias.__name__] = alias


_add_aliases()
