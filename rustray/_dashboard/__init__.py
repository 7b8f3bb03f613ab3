"""The live panels: their tables, their Bokeh plots, and the widget that shows them in a notebook.

Start with `feed`, which lists the panels and queries the cluster. Then read `widget`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from rustray._base.errors import SessionError
from rustray._dashboard.feed import PANELS, check_panels
from rustray._integrations.ipykernel import is_batch_run, is_console, kernel_shell
from rustray._integrations.vscode_displays import after_display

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
    with _loading_note():
        try:
            from rustray._dashboard import widget
        except ImportError as error:
            raise SessionError(
                f"The dashboard needs the package {error.name}. "
                "Run pip install '.[jupyter]' in RustRay's folder, then restart the kernel."
            ) from error
        return widget.show(list(dict.fromkeys(panels)))


@contextmanager
def _loading_note() -> Iterator[None]:
    """Show a note while a kernel creates its first dashboard, because the import of Bokeh takes seconds."""
    shell = kernel_shell()
    if f"{__name__}.widget" in sys.modules or shell is None or is_batch_run() or is_console():
        yield
        return
    from IPython.display import display

    note = display({"text/plain": "Loading the dashboard …"}, raw=True, display_id=True)
    after_display(shell.get_parent())
    try:
        yield
    finally:
        note.update({"text/plain": ""}, raw=True)
