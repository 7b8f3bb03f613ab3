"""The live panels: their tables, their Bokeh plots, and the widget that shows them in a notebook."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rustray._base.errors import SessionError
from rustray._ui.dashboard.feed import PANELS, check_panels

if TYPE_CHECKING:
    from rustray._ui.dashboard.widget import Dashboard

__all__ = ["PANELS", "show"]


def show(*panels: str) -> Dashboard:
    """Show live panels as the output of a notebook cell. They also update while the kernel is busy.

    Parameters
    ----------
    panels
        Names from PANELS, in display order. Default: resources, progress and tasks, and gpus if there are any.

    Raises
    ------
    OptionError
        A name is not in PANELS.
    SessionError
        This process is not connected to a cluster, or a required package is missing.
    """
    check_panels(panels)
    try:
        from rustray._ui.dashboard import widget
    except ImportError as error:
        raise SessionError(
            f"The dashboard needs the package {error.name}. "
            "Run pip install '.[jupyter]' in RustRay's folder, then restart the kernel."
        ) from error
    return widget.show(list(dict.fromkeys(panels)))
