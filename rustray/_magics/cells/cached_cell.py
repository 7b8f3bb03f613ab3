"""What the option `--cache` adds to a cell without `--map`, in the kernel. `maps.saved` has the look-up."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING

from rustray._base.errors import OptionError
from rustray._cells.cell_input import CellInput
from rustray._cells.kernel.cell import cell_id, content_hash
from rustray._cells.options import RemoteOptions
from rustray._maps.driver.options import MapOptions
from rustray._maps.saved.interface import CachedCell
from rustray._values.random_states import state_hashes

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell


def map_options(shell: InteractiveShell, options: RemoteOptions) -> MapOptions:
    """Check `--ignore` and `--depends-on`. Raises OptionError."""
    for word in options.map_options.get("depends_on", ()):
        if inspect.isfunction(shell.user_ns.get(word)):
            raise OptionError(
                f"%%remote --depends-on {word}: a function needs the inputs of --map. Give a path or a pattern."
            )
    return MapOptions.build({**options.map_options, "block": not options.background}, is_cell=True)


def prepare(shell: InteractiveShell, cell: CellInput, name: str | None) -> CachedCell:
    """Return what the cache must know about a cell, besides what it knows about a map. `name` is from `--name`."""
    # The numbers of random generators depend on the order of the variables, so it must be the same in each kernel.
    cell.variables = dict(sorted(cell.variables.items()))
    # The name is not a part of the key. It only finds the last run, to explain a miss.
    name = name or cell_id(shell) or f"cell {content_hash(cell).hex()[:8]}"
    return CachedCell(name, state_hashes(cell.random_states))
