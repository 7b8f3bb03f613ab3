"""Runs a `%%remote` cell, and brings its variables back. `_magics/` has the magics.

Start with `cell_input`, and then read `worker_cell` and `cell_server`.

- `options`, `code`: read the magic's line, and the source below it.
- `kernel`: sends the notebook's variables, and receives those of the cell.
- `cell_server`, `cell_records`: the actor that owns the tasks of a notebook, so that they survive a restart.
- `delivery`: its pure core, which decides when the results of a run are saved and dropped.
- `nests`: the one record of a cell with several executions.
- `cell_client`, `map_owner`: the kernel's connection to that actor, for cells and for maps.
- `cell_input`: the record that a worker gets. docs/internals/cells.md follows it there and back.
- `worker_cell`, `workspace_cell`, `workspace_value`: run the source of a cell in a worker or a workspace.
- `variables`: finds and pickles the variables that a cell returns.
- `workspaces`: processes that keep their variables.
"""
