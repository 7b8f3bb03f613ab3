"""Runs the cell around a loop, and replays the logged writes in order. Start with `loop_cell`."""
