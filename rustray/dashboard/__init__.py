"""Live panels of a cluster in a notebook. `rustray.dashboard` is a module that can be called like a function.

Example
-------
rustray.dashboard()                      # resources, progress and tasks
rustray.dashboard("tasks", "nodes")      # the named panels; rustray.dashboard.PANELS lists all names
"""

from __future__ import annotations

import sys
from types import ModuleType
from typing import TYPE_CHECKING

from rustray.dashboard.feed import PANELS, check_panels
from rustray.errors import SessionError

if TYPE_CHECKING:
    from rustray.dashboard.widget import Dashboard

__all__ = ["PANELS", "show"]


def show(*panels: str) -> Dashboard:
    """Show live panels as the output of a notebook cell. They also update while the kernel is busy.

    Parameters
    ----------
    panels: names from PANELS, in display order. Default: resources, progress and tasks, and gpus if there are any.

    Raises
    ------
    OptionError: a name is not in PANELS.
    SessionError: this process is not connected to a cluster, or a required package is missing.
    """
    check_panels(panels)
    try:
        from rustray.dashboard import widget
    except ImportError as error:
        raise SessionError(
            f"The dashboard needs the package {error.name}. "
            "Run pip install '.[jupyter]' in RustRay's folder, then restart the kernel."
        ) from error
    return widget.show(list(dict.fromkeys(panels)))


class _Callable(ModuleType):
    def __call__(self, *panels: str) -> Dashboard:
        return show(*panels)


_Callable.__call__.__doc__ = show.__doc__
sys.modules[__name__].__class__ = _Callable
