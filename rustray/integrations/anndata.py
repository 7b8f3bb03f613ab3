"""AnnData: a slice travels without its parent."""

from __future__ import annotations

from typing import Any

from rustray.integrations import Reducer, class_name


def find_reducer(kind: type) -> Reducer | None:
    return _reduce_annotated if class_name(kind) == "anndata._core.anndata.AnnData" else None


def _reduce_annotated(data: Any) -> Any:
    """Reduce an AnnData object. A slice of it refers to its parent."""
    # The copy itself is pickled, because its parts have only weak references to it.
    return (_itself, (data.copy(),)) if data.is_view else data.__reduce_ex__(5)


def _itself(value: Any) -> Any:
    return value
