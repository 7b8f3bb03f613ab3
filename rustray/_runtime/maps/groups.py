"""The option `batch_size`: one call of the function gets a *group* of inputs. A batch consists of whole groups.

A worker only reports that a call has failed. `plan.Plan` divides its group, because the worker may have ended.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rustray._base.model.option_checks import type_text
from rustray._base.text import counted
from rustray._pickling.integrations import class_name
from rustray._runtime.client.objects import ObjectRef
from rustray._runtime.maps.records import decode

HAS_DRAWN = "the random numbers of a call with batch_size depend on how the inputs were grouped"


def group_caller(spreads: bool, function: Callable[..., object]) -> Callable[[Any], object]:
    """The `Build` for groups. With `spreads`, an input is a tuple of arguments."""

    def call(group: Sequence[Any]) -> object:
        columns = zip(*group, strict=True) if spreads else [group]
        return function(
            *(
                [decode(value) if type(value) is ObjectRef else value for value in column]
                for column in columns
            )
        )

    return call


def wrong_result(name: str, result: Any, count: int) -> Exception | None:
    """Return an error unless the result has one value for each input.

    Such a call is not divided, because a smaller group could have the length of the result by chance.
    """
    shape = getattr(result, "shape", None)
    # Of other tables, an index may give a column.
    is_array = shape and (hasattr(result, "iloc") or not hasattr(result, "columns"))
    advice = "With batch_size, it must return a list or an array with one value for each input."
    if isinstance(result, str | bytes | Mapping) or not (is_array or isinstance(result, Sequence)):
        return TypeError(f"{name}() returned {type_text(result)}. {advice}")
    length = shape[0] if shape else len(result)
    if length != count:
        return ValueError(
            f"{name}() got {counted(count, 'input')}, but returned {counted(length, 'value')}. {advice}"
        )
    return None


def rows_of(result: Any, count: int) -> list[object]:
    """Return the values of a result. The pickle of a row of a tensor could contain the whole tensor."""
    if hasattr(result, "iloc") and result.ndim == 2 and result.dtypes.nunique() > 1:
        result = result.astype(object)  # a row has one dtype, so its integers would become floats
    rows = map(getattr(result, "iloc", result).__getitem__, range(count))
    return [row.clone() if class_name(type(row)) == "torch.Tensor" else row for row in rows]
