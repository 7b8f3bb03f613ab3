"""AnnData: a slice is serialized without its parent."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rustray._integrations import Reduced, Reducer, class_name
from rustray.stable import stable_name

if TYPE_CHECKING:
    from anndata import AnnData


def find_reducer(kind: type) -> Reducer | None:
    is_annotated = class_name(kind) in ("anndata.AnnData", "anndata._core.anndata.AnnData")
    return _reduce_annotated if is_annotated else None


def _reduce_annotated(data: AnnData) -> Reduced:
    """Reduce an AnnData object. A slice of it refers to its parent."""
    # The copy itself is pickled, because its parts have only weak references to it.
    return (_itself, (data.copy(),)) if data.is_view else data.__reduce_ex__(5)


@stable_name("anndata_copy")
def _itself(value: object) -> object:
    return value
