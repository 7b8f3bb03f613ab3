"""The decorator of mutable records that refer to each other, such as tasks, leases and nodes."""

from dataclasses import dataclass, field
from typing import dataclass_transform


@dataclass_transform(eq_default=False, field_specifiers=(field,))
def entity[T](cls: type[T]) -> type[T]:
    """Make a dataclass with slots that is equal only to itself. A generated repr would follow all its references."""
    return dataclass(cls, slots=True, eq=False, repr=False)
