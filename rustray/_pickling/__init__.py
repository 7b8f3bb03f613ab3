"""How values and code become bytes. This group builds on `_integrations`.

- `serialization`: pickles values, functions and classes, with the variables that they read.

The journal of a head stores the pickles of detached actors. They name modules of `serialization`, so these must stay.

Start with `serialization/__init__.py`.
"""
