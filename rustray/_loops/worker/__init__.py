"""Runs the parallel part of an iteration, logs its writes, and guards the plan. Start with `mapped_cell`."""
