"""IPython's `%autoreload`, for workspaces. This file imports IPython only when a module was reloaded."""

from __future__ import annotations

import contextlib
import sys
import weakref
from collections.abc import Iterable, Iterator
from types import FunctionType, ModuleType
from typing import Any


def autoreloaded(shell: Any, names: Iterable[str]) -> list[str]:
    """Return the modules among these that the shell would reload before each cell."""
    magics = shell.magics_manager.registry.get("AutoreloadMagics")
    if magics is None or not magics._reloader.enabled:
        return []
    reloader = magics._reloader
    chosen = (name for name in names if reloader.check_all or name in reloader.modules)
    return [name for name in chosen if name not in reloader.skip_modules]


class OldDefinitions:
    """The functions and classes from before a reload. Variables and instances may still refer to them."""

    def __init__(self) -> None:
        self._places: weakref.WeakKeyDictionary[Any, tuple[ModuleType, str]] = weakref.WeakKeyDictionary()

    @contextlib.contextmanager
    def reloading(self, module: ModuleType) -> Iterator[None]:
        """Give the module's present definitions the code of the reload in this block."""
        for name, value in vars(module).copy().items():
            if issubclass(type(value), type | FunctionType) and value.__module__ == module.__name__:
                # An alias such as `activation = relu` may get another function, which must not replace `relu`.
                if value.__name__ == name or vars(module).get(value.__name__) is not value:
                    self._places[value] = module, name
        yield
        self.update(only=module)

    def update(self, only: ModuleType | None = None) -> None:
        """Give the old definitions and their instances the present code, as `%autoreload` does."""
        for old, (module, name) in list(self._places.items()):
            new = vars(module).get(name, old)
            if new is old or only not in (None, module):
                continue
            try:
                from IPython.extensions.autoreload import update_generic

                update_generic(old, new)
            except Exception as error:  # IPython is missing, or the class has other slots now
                del self._places[old]
                print(
                    f"rustray: Existing objects may keep the old code of {module.__name__}.{name}: {error!r}. "
                    "Create them again.",
                    file=sys.stderr,
                )
