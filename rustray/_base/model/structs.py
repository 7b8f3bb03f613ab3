"""The base class of data that is sent between processes, and the types of its fields.

The receiver checks each field against its annotation, including the limits in `Meta`. Events and actions are structs
too: Python needs a millisecond to define a dataclass, and `init` waits for all definitions.

Ray and Dask workers import these classes, but they may not have msgspec. They never encode or decode a frame. So
they get a stand-in that only stores the fields.
"""

import importlib.util
from typing import TYPE_CHECKING, Annotated

__all__ = ["Meta", "Struct"]

HAS_MSGSPEC = importlib.util.find_spec("msgspec") is not None

if TYPE_CHECKING or HAS_MSGSPEC:
    from msgspec import Meta, Struct
else:

    class Struct:
        __struct_fields__ = ()

        def __init_subclass__(cls, **_options):
            super().__init_subclass__()
            cls.__struct_fields__ = tuple(dict.fromkeys((*cls.__struct_fields__, *cls.__annotations__)))

        def __init__(self, *values, **named):
            vars(self).update(zip(self.__struct_fields__, values, strict=False), **named)

        def __reduce__(self):
            return type(self), tuple(getattr(self, name) for name in self.__struct_fields__)

    def Meta(**_limits):
        return None


MAX_INT = (1 << 63) - 1
UTF_8 = r"^[^\ud800-\udfff]*$"

Int = Annotated[int, Meta(ge=-MAX_INT, le=MAX_INT)]
Count = Annotated[int, Meta(ge=0, le=MAX_INT)]
Number = Annotated[float, Meta(ge=-MAX_INT, le=MAX_INT)]
"""The limits also exclude NaN and infinity."""
Amount = Annotated[float, Meta(ge=0, le=MAX_INT)]
Text = Annotated[str, Meta(pattern=UTF_8)]
"""Text that UTF-8 can encode. A plain `str` may also contain the surrogates of paths and variables (`os.fsdecode`)."""
Id = Annotated[bytes, Meta(min_length=16, max_length=16)]
"""The id of an object, an actor or a placement group."""
