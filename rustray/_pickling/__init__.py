"""How values and code become bytes. This package builds on `_integrations`.

- `serialization` and `pickler`: pickle values, functions and classes.
- `snapshot`: pickles code with the variables that it reads.
- `local`: repeats the driver's changes of local modules in a worker.
- `integrations`: the former name of `_integrations`, for the memory maps that version 0.3 saved.

Start with `serialization.py`, and then read `pickler.py`.
"""
