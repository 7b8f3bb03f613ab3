"""The part of a map that runs in its owner: the driver, or the cell server of a notebook.

It forms batches, submits them as tasks, and reports their results. Start with `core.MapCore`, which makes the
decisions. `shell.MapJob` carries them out.
"""
