"""Brings the variables that a `%%remote` cell assigns or changes back to the notebook.

1. A variable goes back if the cell has given it another object, or has changed its object (`packing`, `digests`).
2. These variables are pickled together, so two names for one object stay one object. Their functions get the global
   variables of the receiver (`pickles`).
3. A value may contain a *part* of a variable that the cell has received, as an optimizer contains the weights of a
   model (`parts`). If that variable is unchanged, the notebook uses its original part.
4. Large values and values on a GPU *stay behind* in the object store. So does a new value if the notebook keeps its
   own. The kernel has a table of them (`left_behind`). `%rustray get` and later cells read them from there.
5. The kernel loads all values first, and then updates the notebook in one step (`arrival`).
6. For a background cell, this arrival waits until `%rustray get` (`background`).

This package has the kernel's side. `_runtime/cells/variables/` has the modules that workers import.
"""
