"""How values and code become bytes. This group builds on `_base`.

- `serialization`: pickles values, functions and classes, with the variables that they read.
- `integrations`: the reducers, settings and patches for other libraries, one file for each.
"""
