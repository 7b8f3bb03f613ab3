"""astropy: readers share the data of quantities and of the columns of tables."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from rustray._base.system.modules import imported
from rustray._integrations import Reduced, Reducer, class_name, pickles_like, set_attributes
from rustray._integrations.numpy import reduce_subclass
from rustray.stable import stable_name

if TYPE_CHECKING:
    from astropy.table import Column


def find_reducer(kind: type) -> Reducer | None:
    if class_name(kind) in ("astropy.table.column.Column", "astropy.table.column.MaskedColumn"):
        return _reduce_column
    units = imported("astropy.units.quantity")
    if units is not None and issubclass(kind, units.Quantity) and pickles_like(kind, units.Quantity):
        return reduce_subclass
    return None


def _reduce_column(column: Column) -> Reduced:
    """Reduce a column of an astropy table."""
    options = {name: getattr(column, name) for name in ("name", "unit", "format", "description", "meta")}
    data = column
    if isinstance(column, np.ma.MaskedArray):
        data = column.data
        options |= {
            "mask": None if column.mask is np.ma.nomask else column.mask,
            "fill_value": column.fill_value,
        }
    arguments = type(column), np.ndarray.view(data, np.ndarray), options
    # An index refers to its columns, so it is restored after them.
    return _column, arguments, {"indices": column.indices}, None, None, set_attributes


@stable_name("astropy_column")
def _column(kind: type[Column], data: np.ndarray, options: dict[str, object]) -> Column:
    return kind(data, **options, copy=False)
