"""Runs a collapsed nest. `_loops/compiler/collapse/` explains its two loops, and `run` is the way in."""
