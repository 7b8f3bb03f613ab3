"""Short names for files of code, and for the cells of a notebook."""

import os
import re

from rustray._base.system.modules import ipython_shell

cell_names: dict[str, str] = {}
"""The names of a notebook's cells by their files, in other processes than its kernel. They arrive with functions."""


def short_file(file: str) -> str:
    """Return the name of a file without its folder, or the name of a cell, such as "Cell In[3]"."""
    # The shell of a worker has no compiler.
    name_of = getattr(getattr(ipython_shell(), "compile", None), "format_code_name", None)
    if cell := name_of and name_of(file):
        return " ".join(cell)
    # The file of a cell has only a number as its name.
    return cell_names.get(file, "Cell" if "ipykernel_" in file else os.path.basename(file))


def with_cell_names(traceback: str) -> str:
    """Replace the temporary files of cells in a traceback by their names, as IPython does."""
    return re.sub(r'File "([^"]*ipykernel_[^"]*)"', lambda found: short_file(found[1]), traceback)
