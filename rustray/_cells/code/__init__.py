"""Reads the code of a cell, without running it. Start with `cell_source`."""
