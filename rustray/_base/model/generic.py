"""The type variable of public generic classes. ``ObjectRef`` without brackets means ``ObjectRef[Any]``."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from typing_extensions import TypeVar  # type checkers include it; `typing` has defaults since Python 3.13

    T_co = TypeVar("T_co", covariant=True, default=Any)
else:
    from typing import TypeVar

    T_co = TypeVar("T_co", covariant=True)
