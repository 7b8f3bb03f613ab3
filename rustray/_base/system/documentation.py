"""Where the documentation is on this machine. Docstrings name its pages as docs/NAME.md."""

import os
import site
import sys


def docs_folder() -> str:
    """Return the folder `docs` of the source tree, or the copy that the wheel has installed."""
    tree = os.path.abspath(os.path.join(__file__, "../../../.."))
    installed = [os.path.join(prefix, "share", "rustray") for prefix in (sys.prefix, site.getuserbase())]
    for parent in (tree, *installed):
        if os.path.exists(os.path.join(parent, "docs", "refusals.md")):
            return os.path.join(parent, "docs")
    return "docs"
