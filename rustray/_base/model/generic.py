"""The type variable of public generic classes. ``ObjectRef`` without brackets means ``ObjectRef[Any]``."""

from typing import Any, TypeVar

T_co = TypeVar("T_co", covariant=True, default=Any)
