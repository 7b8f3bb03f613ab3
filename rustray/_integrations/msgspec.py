"""msgspec: an error for Structs that workers cannot import. Their fields exist only if a `class` statement ran."""

from rustray._integrations import class_not_sendable


def check_class(cls: type) -> None:
    if hasattr(cls, "__struct_fields__"):
        raise class_not_sendable(cls, "a Struct of msgspec")
