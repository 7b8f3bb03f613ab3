"""Brings the variables that a `%%remote` cell assigns back to the notebook.

1. The syntax of the cell, and the names that it has rebound, decide which variables are *assigned* (`packing`).
2. They are pickled together, so two names for one object stay one object. Their functions get the global variables of
   the receiver (`pickles`).
3. An assigned value may contain a *part* of a variable that the cell has received, as an optimizer contains the weights
   of a model (`parts`). If that variable is unchanged (`digests`), the notebook uses its original part. Otherwise it
   counts as assigned. Both ways give equal values.
4. Large values, values on a GPU, and variables that only a call has changed *stay behind* in the object store. The
   kernel has a table of them (`left_behind`). `%rustray get` and later cells read them from there.
5. The kernel loads all values first, and then updates the notebook in one step (`arrival`).

Only `arrival` and `left_behind` run in the kernel alone. Workers import the others, which must not import IPython.
"""
