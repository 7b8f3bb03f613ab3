"""The live panels: their tables, their Bokeh plots, and the widget that shows them in a notebook.

Start with `feed`, which lists the panels and queries the cluster. Then read `widget`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rustray._base.errors import SessionError
from rustray._dashboard.feed import PANELS, check_panels

if TYPE_CHECKING:
    from rustray._dashboard.widget import Dashboard

__all__ = ["PANELS", "show"]


def show(*panels: str) -> Dashboard:
    """Show the live overview of the cluster as the output of a notebook cell. It also updates while the kernel is busy.

    Parameters
    ----------
    panels
        Names from PANELS, to show only these panels instead of the overview.

    Raises
    ------
    OptionError
        A name is not in PANELS.
    SessionError
        This process is not connected to a cluster, or a required package is missing.
    """
    check_panels(panels)
    try:
        from rustray._dashboard import widget
    except ImportError as error:
        raise SessionError(
            f"The dashboard needs the package {error.name}. "
            "Run pip install '.[jupyter]' in RustRay's folder, then restart the kernel."
        ) from error
    return widget.show(list(dict.fromkeys(panels)))
