"""What the option `--cache` adds to a cell without `--map`, in the kernel. `maps.driver.cell_reuse` has the look-up."""

from __future__ import annotations

import dataclasses
import inspect
import sys
from typing import TYPE_CHECKING, Any

from rustray._base.errors import OptionError
from rustray._runtime.cells.variables.random_states import STATES_NAME, States, state_hashes
from rustray._runtime.maps.driver.cell_reuse import HIT, CachedCell
from rustray._runtime.maps.driver.options import MapOptions
from rustray._runtime.maps.driver.run import Work
from rustray._runtime.maps.state import MapState
from rustray._ui.notebook.map_cell import Cell, cell_id, content_hash

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell


def take_map_options(shell: InteractiveShell, options: dict[str, Any], *, block: bool) -> MapOptions:
    """Remove `--ignore` and `--depends-on` from the options of a cell, and check them. Raises OptionError."""
    for word in options.get("depends_on", ()):
        if inspect.isfunction(shell.user_ns.get(word)):
            raise OptionError(
                f"%%remote --depends-on {word}: a function needs the inputs of --map. Give a path or a pattern."
            )
    options["block"] = block
    return MapOptions.take_from(options, is_cell=True)


def cache_name(shell: InteractiveShell, cell: Cell, *, is_named: bool) -> str:
    """Return `CachedCell.name`. It is not a part of the key: it only finds the last run, to explain a miss."""
    if is_named:
        return cell.name
    return cell_id(shell) or f"cell {content_hash(cell.code.source, cell.wanted).hex()[:8]}"


def sort_variables(cell: Cell) -> None:
    """Give the variables the same order in each kernel. The numbers of their random generators depend on it."""
    for name in sorted(cell.variables):
        cell.variables[name] = cell.variables.pop(name)


def with_cache(work: Work, cell: Cell, name: str, *, block: bool) -> Work:
    """Add what the cache must know about a cell, besides what it knows about a map."""
    states: Any = cell.variables.get(STATES_NAME, States())
    # A background cell returns neither settings nor random states, so its results cannot replace the others.
    values = {**work.subject.values, "the option -b": not block}
    return dataclasses.replace(
        work,
        subject=dataclasses.replace(work.subject, values=values),
        cached_cell=CachedCell(name, state_hashes(states)),
    )


class CacheNotes:
    """Prints the notes of a blocking cell, each once. Such a cell may have no card."""

    def __init__(self, state: MapState) -> None:
        self._state = state
        self._printed: set[str] = set()

    def print_new(self) -> None:
        for sentence in self._state.sentences():
            if sentence not in self._printed:
                self._printed.add(sentence)
                # Jupyter shows standard error on red, and a hit is not a warning.
                stream = sys.stdout if sentence.startswith(HIT) else sys.stderr
                print(f"rustray: {sentence}", file=stream, flush=True)
