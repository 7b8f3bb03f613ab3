"""Arrow: a slice sends only its own rows. Arrow's own pickle has all the memory of the slice's parent."""

from __future__ import annotations

import pyarrow

from rustray._integrations import SMALL_BYTES, Reduced, Reducer


def find_reducer(kind: type) -> Reducer | None:
    # The pickles of tables, batches and chunked arrays consist of arrays.
    return _reduce_array if kind.__module__ == "pyarrow.lib" and issubclass(kind, pyarrow.Array) else None


def _reduce_array(array: pyarrow.Array) -> Reduced:
    try:
        if array.get_total_buffer_size() > max(2 * array.nbytes, SMALL_BYTES):
            array = pyarrow.concat_arrays([array])  # copies the rows of the slice
    except (pyarrow.ArrowNotImplementedError, pyarrow.ArrowTypeError):
        pass  # Arrow cannot measure or copy this type, so the parent's memory is sent
    return array.__reduce_ex__(5)
