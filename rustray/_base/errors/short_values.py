"""Describes the user's values in a few words, for the arguments and the variables in an error.

No `__repr__` of the user or of a library runs, because it may be slow, huge or broken, or wait for a lock.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable
from enum import Enum
from itertools import islice
from typing import Any

MAX_TEXT = 80
MAX_ITEMS = 6
TYPED_DIGITS = 12
"""A float with more digits was computed, and not typed."""
SHOWN_DIGITS = 6
_BRACKETS: dict[type, str] = {list: "[]", tuple: "()", set: "{}", frozenset: "{}", dict: "{}"}
_SIMPLE = frozenset({"datetime", "decimal", "fractions", "pathlib", "uuid"})
_SHAPED = frozenset("anndata astropy cupy jaxlib numpy pandas polars pyarrow scipy torch xarray".split())
# Errors go into logs.
_SECRET = re.compile(r"(passw(or)?d|secret|token|credentials?|(api|access|private|secret)_?key)$", re.I)


def short(value: object, depth: int = 2) -> str:
    """Return a line such as "[0, 1, 2, 3, 4, 5, … 1,000 items]" or "<DataFrame 500 × 3>"."""
    try:
        text = _text(value, depth)
    except Exception:  # for example a field without a value
        text = f"<{type(value).__name__}>"
    return text if len(text) <= MAX_TEXT else f"{text[: MAX_TEXT // 2]}…{text[1 - MAX_TEXT // 2 :]}"


def rounded(value: Any, depth: int = 2) -> object:
    """Return the input of a map as people would write it, such as 0.3 for `np.float64(0.30000000000000004)`."""
    kind = type(value)
    if kind.__module__ == "numpy" and kind.__name__.startswith(("int", "uint")):
        return int(value)
    if kind is float or (kind.__module__ == "numpy" and kind.__name__.startswith("float")):
        number = float(str(value))  # `float` alone would add digits to a float32
        if float(f"{number:.{TYPED_DIGITS}g}") == number:
            return number
        # Timestamps differ only in their last places before the point.
        digits = max(SHOWN_DIGITS, len(repr(abs(number)).partition(".")[0]))
        return float(f"{number:.{digits}g}")
    if kind not in (tuple, list, dict) or not depth or len(value) > MAX_TEXT:
        return value
    if kind is dict:
        return {key: rounded(part, depth - 1) for key, part in value.items()}
    return kind(rounded(part, depth - 1) for part in value)


def date_text(iso_date: str) -> str:
    """Return a text such as "2024-03-01" or "2024-03-01 12:30:00". The missing date "NaT" stays as it is."""
    return re.sub(r"(?<=\d)T", " ", iso_date.removesuffix("T00:00:00"))


def named(pairs: Iterable[tuple[str, object]], depth: int = 2) -> list[str]:
    """Return "name=value" for each pair, or only the value if the name is "". Secrets are hidden."""
    texts = []
    for name, value in pairs:
        text = _unless_secret(name, value, depth)
        texts.append(f"{name}={text}" if name else text)
    return texts


def is_secret(name: object, value: object) -> bool:
    """A float is no secret, even under the name `loss_per_token`."""
    return not isinstance(value, float) and type(name) is str and _SECRET.search(name[-30:]) is not None


def _unless_secret(name: object, value: object, depth: int) -> str:
    return "<hidden>" if is_secret(name, value) else short(value, depth)


def _text(value: Any, depth: int) -> str:
    kind: Any = type(value)
    package = kind.__module__.partition(".")[0]
    if kind in (str, bytes):
        return repr(value if len(value) < 2 * MAX_TEXT else value[:MAX_TEXT] + value[-MAX_TEXT:])
    if kind is int and value.bit_length() > 1000:
        return f"<int of {value.bit_length():,} bits>"
    if value is None or kind in (int, bool, float, complex, range) or package in _SIMPLE:
        return repr(value)
    if issubclass(kind, Enum):
        return f"{kind.__name__}.{value.name}"
    if package in _SHAPED and hasattr(kind, "shape"):
        is_scalar = package == "numpy" and not value.shape and value.dtype.kind in "biufcUM"
        return str(value) if is_scalar else f"<{kind.__name__} {' × '.join(map(str, value.shape)) or '()'}>"
    if kind in _BRACKETS:
        first = list(islice(value, MAX_ITEMS if depth else 0))
        parts = [short(item, depth - 1) for item in first]
        if kind is dict:
            pairs = zip(parts, first, strict=True)
            parts = [f"{text}: {_unless_secret(key, value[key], depth - 1)}" for text, key in pairs]
        parts += [f"… {len(value):,} items"] if len(first) < len(value) else []
        return ", ".join(parts).join(_BRACKETS[kind])
    if depth and (dataclasses.is_dataclass(kind) or hasattr(kind, "_fields")):
        names = getattr(kind, "_fields", None) or [
            field.name for field in dataclasses.fields(kind) if field.repr
        ]
        return f"{kind.__name__}({', '.join(named(((name, getattr(value, name)) for name in names), depth - 1))})"
    return f"<{kind.__name__}>"
