"""The few settings of libraries that change results. Each task and each new actor gets them as they are at its call.

Reading them would cost more than a call. So calls and tasks only compare a `Watch`. This file imports none of the
libraries.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Iterator
from contextvars import Context, ContextVar, copy_context
from functools import partial
from itertools import repeat, starmap
from operator import attrgetter
from types import ModuleType
from typing import NamedTuple

from rustray._base.system.modules import imported
from rustray._pickling.integrations import Settings


class Access(NamedTuple):
    defaults: Settings
    read: Callable[[], Settings]
    apply: Callable[..., object]
    """Takes the settings as keyword arguments."""
    mark: Callable[[], object]
    """Returns another value after a change of the settings."""


def _decimal(decimal: ModuleType) -> Access:
    get = decimal.getcontext

    def apply(prec: int, rounding: str) -> None:
        get().prec = prec
        get().rounding = rounding

    return Access(
        {"prec": 28, "rounding": decimal.ROUND_HALF_EVEN},
        lambda: {"prec": get().prec, "rounding": get().rounding},
        apply,
        partial(next, map(attrgetter("prec", "rounding"), _results(get))),
    )


def _mpmath(mpmath: ModuleType) -> Access:
    mp = mpmath.mp
    mark = partial(getattr, mp, "prec")
    return Access({"prec": 53}, lambda: {"prec": mp.prec}, lambda prec: setattr(mp, "prec", prec), mark)


def _numpy(np: ModuleType) -> Access:
    state = getattr(sys.modules.get("numpy._core.umath"), "_extobj_contextvar", None)  # since NumPy 2
    return Access(
        {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"},
        # These two modes need the handler of `seterrcall`, which is not sent.
        lambda: {kind: mode for kind, mode in np.geterr().items() if mode not in ("call", "log")},
        np.seterr,
        np.geterr if state is None else state.get,
    )


def _sklearn(sklearn: ModuleType) -> Access:
    return Access(sklearn._config._global_config, sklearn.get_config, sklearn.set_config, sklearn.get_config)


def _torch(torch: ModuleType) -> Access:
    get = torch.get_default_dtype
    return Access(
        {"dtype": "float32"},
        lambda: {"dtype": str(get()).removeprefix("torch.")},
        lambda dtype: torch.set_default_dtype(getattr(torch, dtype)),
        get,
    )


LIBRARIES = {"decimal": _decimal, "mpmath": _mpmath, "numpy": _numpy, "sklearn": _sklearn, "torch": _torch}
Watch = tuple[int, Callable[[], object], object]
"""`count, mark, seen`. The settings are unchanged while `count == len(sys.modules) and mark() == seen`."""
EXPIRED: Watch = -1, tuple, ()
_frozen: ContextVar[str | None] = ContextVar("rustray_settings", default=None)


def access(name: str) -> Access | None:
    """Return None unless the library is completely imported."""
    return access_of(name, imported(name))


def access_of(name: str, module: ModuleType | None) -> Access | None:
    try:
        return None if module is None else LIBRARIES[name](module)
    except AttributeError:  # a module of the program has the name of the library
        return None


def current() -> str:
    """Return the settings of this thread that differ from the defaults, as JSON, or "" if there are none."""
    if (frozen := _frozen.get()) is not None:
        return frozen
    return read(LIBRARIES)


def read(names: Iterable[str]) -> str:
    """Do the same as `current` for some libraries, and ignore a `snapshot`."""
    changed = {}
    for name in names:
        if library := access(name):
            if own := {key: value for key, value in library.read().items() if value != library.defaults[key]}:
                changed[name] = own
    return json.dumps(changed, default=lambda value: value.item()) if changed else ""  # scalars of NumPy


def snapshot() -> Context:
    """Return a copy of the context in which `current` keeps its present result, also later and in other threads."""
    context = copy_context()
    context.run(_frozen.set, current())
    return context


def watch() -> Watch:
    count = len(sys.modules)
    libraries = [access(name) for name in LIBRARIES if sys.modules.get(name) is not None]
    marks = [library.mark for library in libraries if library]
    if len(marks) < len(libraries):
        return EXPIRED  # an import may end without another new module
    if not marks:
        return count, tuple, ()
    # Iterators call the marks in about half the time that a Python function needs.
    mark = marks[0] if len(marks) == 1 else partial(next, zip(*map(_results, marks), strict=False))
    return count, mark, mark()


def _results(function: Callable[[], object]) -> Iterator[object]:
    return starmap(function, repeat(()))
