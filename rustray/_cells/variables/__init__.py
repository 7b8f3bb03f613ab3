"""Finds and pickles the variables that a cell returns. `_cells/kernel/__init__.py` has the rules.

Begin with `packing`. It finds changed variables with `digests`, and shared objects with `serialization.parts`.
`edits` and `outside_changes` find what the notebook repeats in its own objects.
`pickles` turns the variables into *bundles*, and `buffers` stores their large arrays apart.
`ordered_sets` keeps the order of the notebook's sets. `records` defines what the kernel receives.

Workers import these modules, so they must not import IPython.
"""
