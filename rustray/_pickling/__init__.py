"""How values and code become bytes. This group builds on `_integrations`.

- `serialization`: pickles values, functions and classes, with the variables that they read.
- `integrations`: the former name of `_integrations`, for the memory maps that version 0.3 saved.

The journal of a head stores the pickles of detached actors. They name modules of `serialization`, so these must stay.

Start with `serialization/__init__.py`.
"""
