"""What workers need so that their imports find the program's modules. `serialization.modules` has the other half."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable
from types import ModuleType

import cloudpickle

from rustray._base.system.files import module_path
from rustray._pickling.serialization import modules


class ModuleChanges:
    """The changes of a program's search for modules since the start of its session.

    With `are_copied`, each pickle has its own copy of the program's modules. A worker of an engine may run several
    tasks in one process, and each of them needs its own values in a module.

    Attributes
    ----------
    update_packages
        Installs the program's new packages for the workers, if they follow it. It returns the number of updates.
    """

    def __init__(self, are_copied: bool) -> None:
        self.are_copied = are_copied
        self.update_packages: Callable[[], int] | None = None
        self._path = set(module_path())
        self._copied: list[ModuleType] = []
        self._updates = 0
        # The lengths of `sys.modules` at the last searches.
        self._copied_at = self._updated_at = 0

    def check_new(self) -> None:
        """Look for new modules to copy. Call it before values are pickled."""
        if self.are_copied and self._copied_at != len(sys.modules):
            self._copied_at = len(sys.modules)
            for own in modules.all_own():
                if not own.is_copied:
                    cloudpickle.register_pickle_by_value(own.module)
                    self._copied.append(own.module)

    def expire(self) -> None:
        self._copied_at = self._updated_at = 0

    def close(self) -> None:
        """Let the next session decide again which modules are copied. Modules that the user has registered stay."""
        while self._copied:
            with contextlib.suppress(ValueError):  # the user has unregistered the module
                cloudpickle.unregister_pickle_by_value(self._copied.pop())

    def for_workers(self) -> tuple[list[str], int]:
        """Return the new folders of `sys.path`, and the number of updates of packages. Each needs new workers."""
        if self.are_copied:
            return [], 0
        if self.update_packages is not None and self._updated_at != len(sys.modules):
            self._updates = self.update_packages()
            self._updated_at = len(sys.modules)
        # A relative path keeps the meaning that it had at its first import, also in another working directory.
        added = [path for path in module_path() if path and path not in self._path]
        folders = [getattr(sys.path_importer_cache.get(path), "path", path) for path in added]
        return [os.path.abspath(path) for path in folders if os.path.exists(path)], self._updates
