"""Which changes of a program make RustRay pickle a function again."""

from __future__ import annotations

from typing import Any

import pytest

from rustray.serialization.bindings import MAX_ENTRIES, SMALL, Bindings

PROGRAM = """
import argparse, functools, rustray

RATE, DEEP, CACHED, REMOTE, METHOD, ACTOR, unused = 1, 1, 1, 1, 1, 1, 1
config = {"model": {"layers": [8, 8]}}
arguments = argparse.Namespace(epochs=1)

def helper():
    return DEEP

@functools.cache
def cached():
    return CACHED

@rustray.remote
def child():
    return REMOTE

@rustray.remote
class Actor:
    def get(self):
        return ACTOR

class Model:
    size = 1
    def __init__(self):
        self.depth = 1
    def __call__(self):
        return METHOD

def counter():
    count = 0
    def add():
        nonlocal count
        count += 1
    return add

model, add = Model(), counter()

def f():
    return RATE, helper(), cached(), child, Actor, config, arguments, model, add, f
"""


def program(source: str) -> dict[str, Any]:
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(source, names)
    return names


@pytest.mark.parametrize(
    "change",
    [
        *("RATE = 2", "RATE = 1.0", "del RATE", "def helper(): pass", "add()"),
        *(f"{name} = 2" for name in ("DEEP", "CACHED", "REMOTE", "METHOD", "ACTOR")),
        *("config['new'] = 1", "config['model']['layers'][1] = 4", "config['model']['layers'].append(8)"),
        *(
            "arguments.epochs = 2",
            "model.depth = 2",
            "Model.size = 2",
            "Model.new = 1",
            "Model.__call__ = abs",
        ),
    ],
)
def test_a_change_is_noticed(change: str) -> None:
    names = program(PROGRAM)
    bindings = Bindings(names["f"])
    exec("unused = 2; other = 3; RATE = 1", names)
    assert not bindings.changed()
    exec(change, names)
    assert bindings.changed()


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ("dataclasses.make_dataclass('Settings', ['rate'], slots=True)(1)", "x.rate = 2"),
        ("type('Settings', (), {'__slots__': ['rate']})()", "x.rate = 2"),
        ("collections.OrderedDict(rate=1)", "x['rate'] = 2"),
        ("collections.defaultdict(int, rate=0)", "del x['rate']; x['other'] = 0"),
        ("collections.Counter()", "x['new'] += 1"),
        ("collections.namedtuple('Pair', 'a b')(1, {})", "x.b['rate'] = 2"),
        ("type('Layers', (list,), {})([1])", "x[0] = 2"),
        ("types.ModuleType('settings')", "x.RATE = 2"),
        ("functools.partial(dict, rate=1)", "x.keywords['rate'] = 2"),
        ("numpy.vectorize(lambda: RATE)", "RATE = 2"),
    ],
)
def test_a_change_in_other_kinds_of_settings_is_noticed(value: str, change: str) -> None:
    imports = "import collections, dataclasses, functools, numpy, types"
    names = program(f"{imports}\nRATE = 1\nx = {value}\nf = lambda: x")
    bindings = Bindings(names["f"])
    assert not bindings.changed()
    exec(change, names)
    assert bindings.changed()


def test_a_helper_that_is_defined_later_is_noticed() -> None:
    names = program("def f(): return helper()")
    bindings = Bindings(names["f"])
    exec("def helper(): pass", names)
    assert bindings.changed()


def test_a_function_without_variables_needs_no_check() -> None:
    assert not Bindings(program("def f(x, y=1): return len(x)")["f"])
    assert not Bindings(program)  # workers import it


def test_the_check_of_large_data_is_short() -> None:
    names = program(
        f"data = [[[0] * {SMALL} for _ in range({SMALL})] for _ in range({SMALL})]\nf = lambda: data"
    )
    assert len(Bindings(names["f"])._entries) <= MAX_ENTRIES + 1
