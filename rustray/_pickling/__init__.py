"""How values and code become bytes. This group builds on `_integrations`.

- `serialization`: pickles values, functions and classes, with the variables that they read.
- `integrations`: the former name of `_integrations`, for the memory maps that version 0.3 saved.

Start with `serialization/__init__.py`.
"""
