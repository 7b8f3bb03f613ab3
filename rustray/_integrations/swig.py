"""SWIG, which wraps C++ libraries such as OpenMM: shows which objects belong to other objects.

After `system.addForce(bond)`, C++ has the only link between the two. Each of them pickles itself as a whole.
"""

import sys

_RUNTIME_MODULES = tuple(f"swig_runtime_data{version}" for version in range(4, 10))
"""Each wrapped library registers such a module. OpenMM 8.6 has the number 5."""


def is_used() -> bool:
    """Return whether the program has imported a wrapped library. Other programs need no search."""
    return any(name in sys.modules for name in _RUNTIME_MODULES)


def owns_itself(value: object) -> bool | None:
    """Return `value.thisown`, or None unless SWIG has made the class. False means that another object owns it."""
    attribute = next((vars(base)["thisown"] for base in type(value).__mro__ if "thisown" in vars(base)), None)
    if attribute is None:
        return None
    try:
        return bool(attribute.__get__(value))
    except AttributeError:  # the constructor has not created the C++ object
        return None
