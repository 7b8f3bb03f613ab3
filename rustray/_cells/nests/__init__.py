"""A *nest* is a cell that may run its loops several times. It is one run, and each execution is a *part* of it.

A part is a map with a job and a saved folder of its own, because resume finds each execution by its identity.
But only the nest is in the list of runs. `tracker` keeps its record, `parts` adds a part to a record, and `saved` reads
the records on the disk.

Start with `tracker.py`.
"""
