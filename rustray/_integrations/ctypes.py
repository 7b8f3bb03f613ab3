"""ctypes: an error for types that workers cannot import, and the address in a loaded library."""

from rustray._integrations import class_not_sendable

LIBRARY_ADDRESS = "_handle"
"""This attribute of a `ctypes.CDLL` differs in each process. With the driver's value, a worker would crash."""


def check_class(cls: type) -> None:
    """cloudpickle writes pickles of such types that cannot be read."""
    raise class_not_sendable(cls, "a type of ctypes")
