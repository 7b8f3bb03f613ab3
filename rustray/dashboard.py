"""Live panels of a cluster in a notebook. `rustray.dashboard` is a module that can be called like a function.

Examples
--------
>>> rustray.dashboard()                      # the overview: health, runs, resources and tasks
>>> rustray.dashboard("tasks", "nodes")      # the named panels; rustray.dashboard.PANELS lists all names
"""

from __future__ import annotations

import sys
from types import ModuleType
from typing import TYPE_CHECKING

from rustray._dashboard import PANELS, show

if TYPE_CHECKING:
    from rustray._dashboard.widget import Dashboard

__all__ = ["PANELS", "show"]


class _Callable(ModuleType):
    def __call__(self, *panels: str) -> Dashboard:
        return show(*panels)


_Callable.__call__.__doc__ = show.__doc__
sys.modules[__name__].__class__ = _Callable
