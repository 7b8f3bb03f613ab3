"""The part of a map that runs in the owner of its tasks. It forms batches, submits them and reports their results.

Start with `core.MapCore`, which decides. `shell.MapJob` carries out its actions.
"""
