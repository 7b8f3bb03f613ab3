"""The built-in types whose values never change and contain no code. Test the exact type: a subclass may have state."""

NUMBERS: frozenset[type] = frozenset({int, float, bool, type(None)})
"""The most frequent small values. They are pickled directly, without a check of their size."""
PRIMITIVES = NUMBERS | {str, bytes}
"""pickle has its own instructions for these types, so no reducer applies to them."""
ATOMS: frozenset[type] = PRIMITIVES | {complex, range, type(Ellipsis)}
"""A search through objects ends at these types."""
