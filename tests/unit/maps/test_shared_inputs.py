"""A note names the variables that contain the inputs of a map."""

from __future__ import annotations

import gc
import itertools
import pickle
import re
import weakref
from pathlib import Path
from textwrap import indent
from typing import Any

import pytest

from rustray._client import clock
from rustray._fingerprints.values.fingerprints import Subject
from rustray._maps.driver import shared_inputs
from rustray._maps.driver.inputs import grid

PROGRAM = """
import dataclasses, datetime, enum, functools, pathlib, re
import numpy as np
from rustray import grid
class Part: pass
class Model:
    def __init__(self): self.parts = [Part(), Part()]
    def __call__(self, part): pass
@dataclasses.dataclass(frozen=True)
class Frozen:
    size: int
@dataclasses.dataclass(slots=True)
class Slotted:
    size: int
model = Model()
def score(): return model
def ablate(part): return score()
def decorate(inner): return functools.wraps(inner)(lambda part: inner(part))
def given(net, part): pass
def closure(inner): return lambda part: inner
"""


class Program:
    def __init__(self) -> None:
        self.space: dict[str, Any] = {"__name__": "__main__"}
        self.notes: list[str] = []
        exec(PROGRAM, self.space)

    def named(self, function: str = "ablate", inputs: str = "model.parts") -> set[str]:
        self.notes.clear()
        subject = Subject(function, eval(function, self.space))
        shared_inputs.note_shared_inputs(eval(inputs, self.space), subject=subject)
        return set(re.findall(r"`(\w+)`", "".join(self.notes))) - {"is"}


@pytest.fixture
def program(monkeypatch: pytest.MonkeyPatch) -> Program:
    program = Program()
    monkeypatch.setattr(shared_inputs, "advise", program.notes.append)
    monkeypatch.setattr(shared_inputs, "thread_time", itertools.count().__next__)
    monkeypatch.setattr(clock, "now", lambda: 0.0)
    shared_inputs._histories.clear()
    return program


@pytest.mark.parametrize(
    ("function", "name"),
    [
        ("ablate", "model"),
        ("closure(model)", "inner"),
        ("lambda part, net=model: 0", "net"),
        ("lambda part, *, net=model: 0", "net"),
        ("functools.partial(given, model)", "net"),
        ("functools.partial(given, net=model)", "net"),
        ("model", "self"),
        ("model.__call__", "self"),
    ],
)
def test_each_way_to_a_variable(program: Program, function: str, name: str) -> None:
    assert program.named(function) == {name}


@pytest.mark.parametrize("inputs", ["enumerate(zip(model.parts, 'ab'))", "grid(part=model.parts, k=[1])"])
def test_tuples_and_grids(program: Program, inputs: str) -> None:
    assert program.named(inputs=inputs) == {"model"}


@pytest.mark.parametrize("part", ["{}", "[]", "set()", "np.ones(2)", "Slotted(1)", "Model()"])
def test_mutable_inputs(program: Program, part: str) -> None:
    exec(f"model.parts = [{part}]", program.space)
    assert program.named() == {"model"}


@pytest.mark.parametrize(
    "part",
    [
        *("score", "Part", "np.sin", "np.mean", "functools.partial(score)", "functools.cache(score)"),
        *("enum.Enum('Phase', 'SOLID').SOLID", "pathlib.Path()", "datetime.date.min", "re.compile('a')"),
        *("Frozen(1)", "slice(2)", "(1, 2)", "frozenset()", "np.str_('a')", "np.float64(1)"),
        "model.__call__",
    ],
)
def test_immutable_inputs(program: Program, part: str) -> None:
    exec(f"model.parts = [{part}]", program.space)
    assert not program.named()


READERS = """
import collections, copy, pandas as pd
def helper(values, scale=1): return scale * sum(values)
def changed_copy(values):
    values = list(values)
    values.sort()
    return values
def fill(target, source): target[:] = source
def normalize(values): values /= values.sum()
class Reader:
    def score(self, x): return self.weigh(x) + len(data)
    def weigh(self, subject): return subject["age"]
def wrap(inner): return functools.wraps(inner)(lambda part: inner(part))
class Study:
    def edit(self, x): return self.mark(x), data
    def mark(self, subject): subject["age"] = 0
study = Study()
@dataclasses.dataclass
class Settings:
    scale: float
settings, pair = Settings(1), collections.namedtuple("Pair", "low high")(0, 1)
"""
ARRAYS = "[np.arange(4.0), np.ones(4)]"
LISTS = "[[1, 4], [4, 8]]"
DICTS = "[{'age': 30}, {'age': 40}]"
NESTED = "[{'w': np.ones(2), 'tags': []}]"
TABLES = "[pd.DataFrame({'a': [1, 2]})]"
RIGHT = [
    (ARRAYS, "return [np.abs(x - other).sum() for other in data]"),
    (ARRAYS, "x = x - x.mean()\nx /= 2\nx[0] = 0"),
    (ARRAYS, "total = x[0]\ntotal += 1\nout = np.empty(4)\nnp.add(x, 1, out=out)"),
    (ARRAYS, "return np.sort(x), np.append(x, 1), np.insert(x, 0, 1), x is None, type(x) is list"),
    (LISTS, "low, high = x\nlow -= 1\nreturn helper(x), changed_copy(x), sorted(x), data.index(x)"),
    (LISTS, "y = x[:]\ny.append(1)\nrows = [x]\nrows.append(x)"),
    (LISTS, "total = 0\nfor value in x:\n    value *= 2\n    total += value"),
    (DICTS, "return x['age'] / len(data), x.get('age') - data[0]['age']"),
    (DICTS, "x = dict(x, age=1)\nx.update(size=2)\nreturn {**x}"),
    (DICTS, "row = {}\nrow['x'] = x\nrow.update(x)\nreturn settings.scale * pair.low"),
    (NESTED, "x = copy.deepcopy(x)\nx['tags'].append(1)"),
    (NESTED, "return x['w'].sum(), [key for key, value in x.items()]"),
    (TABLES, "x = x.dropna()\nx['b'] = 1"),
    (TABLES, "rows = x[x.a > 1]\nrows['b'] = x.a.mean()\nreturn x.sort_values('a', inplace=False)"),
    (TABLES, "return [x.merge(other) for other in data]"),
]
WRONG = [
    *((ARRAYS, body) for body in ("x[0] = 0", "x *= 2", "x[1:] += 1", "x.fill(0)", "x.flat[0] = 1")),
    *((ARRAYS, body) for body in ("y = x[1:]\ny *= 2", "x = np.asarray(x)\nx -= 1", "np.add(x, 1, out=x)")),
    *((ARRAYS, body) for body in ("normalize(x)", "fill(source=0, target=x)", "np.random.shuffle(x)")),
    (ARRAYS, "if len(x) > 9:\n    x = x.copy()\nx[0] = 0"),
    (ARRAYS, "def reset(y): y[0] = 0\nreset(x)"),
    (ARRAYS, "def reset(): x[0] = 0\nreset()"),
    (LISTS, "return [other for other in data if other is not x]"),
    (LISTS, "return [id(other) == id(x) for other in data]"),
    *((DICTS, body) for body in ("del x['age']", "x.update(age=0)", "study.mark(x)")),
    (NESTED, "x['tags'].append(1)"),
    (NESTED, "for value in x.values():\n    value *= 0"),
    ("[{'model': Model()}]", "x['model'].train()"),
    *((TABLES, body) for body in ("x.dropna(inplace=True)", "x.loc[0, 'a'] = 1", "x['b'] = 1")),
]


def define(program: Program, tmp_path: Path, source: str) -> None:
    """Run code that has a source file."""
    file = tmp_path / "script.py"
    file.write_text(READERS + source)
    exec(compile(READERS + source, str(file), "exec"), program.space)


@pytest.mark.parametrize(("data", "body"), RIGHT + WRONG)
def test_plain_data_gets_the_note_only_if_the_code_can_change_it(
    program: Program, tmp_path: Path, data: str, body: str
) -> None:
    define(program, tmp_path, f"data = {data}\ndef work(x):\n    len(data)\n{indent(body, '    ')}")
    expected = {"data"} if (data, body) in WRONG else set()
    assert program.named("work", "data") == expected


@pytest.mark.parametrize(
    ("function", "is_named"),
    [
        ("Reader().score", False),
        ("study.edit", True),
        ("wrap(lambda x: (x['age'], data))", False),
        ("wrap(lambda x: (x.clear(), data))", True),
        ("functools.partial(lambda log, x: (log + [x], data), [])", False),
        ("functools.partial(lambda log, x: (x.pop(log), data), 'age')", True),
        ("(lambda inner: lambda *args: inner(*args))(\n    lambda x: (x.clear(), data))", True),
        ("eval('lambda x: data')", True),
    ],
)
def test_each_kind_of_callable(program: Program, tmp_path: Path, function: str, is_named: bool) -> None:
    define(program, tmp_path, f"data = {DICTS}\nwork = {function}")
    assert bool(program.named("work", "data")) == is_named


def test_a_variable_that_the_function_does_not_read(program: Program) -> None:
    assert not program.named("lambda part: part")


def test_a_loop_of_maps_rarely_searches_and_gets_one_note(
    program: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(20):
        assert not program.named(inputs="[Part()]")
    assert not program.named()
    monkeypatch.setattr(clock, "now", itertools.count(1000, 1000).__next__)
    assert program.named() == {"model"}
    assert not program.named()


def test_a_few_maps_in_a_row_are_all_searched(program: Program) -> None:
    for _ in range(3):
        assert not program.named(inputs="[Part()]")
    assert program.named() == {"model"}


@pytest.mark.parametrize("function", ["edited", "functools.partial(edited)", "decorate(edited)"])
def test_an_edited_function_gets_the_note_again(program: Program, function: str) -> None:
    for factor, names in [(0.5, {"model"}), (0.5, set()), (1.5, {"model"})]:
        exec(f"def edited(part): return {factor} * score()", program.space)
        assert program.named(function) == names


def test_the_search_keeps_nothing_alive(program: Program) -> None:
    assert program.named()
    part = weakref.ref(program.space.pop("model").parts[0])
    gc.collect()
    assert part() is None


def test_a_grid_is_pickled_as_a_list() -> None:
    copy = pickle.loads(pickle.dumps(grid(part=iter([[1]]))))
    assert type(copy) is list and copy == [{"part": [1]}]


def test_the_search_does_not_index_a_named_tuple(program: Program) -> None:
    exec(
        "import collections\n"
        "class Row(collections.namedtuple('Row', 'part size')):\n"
        "    def __getitem__(self, name): return getattr(self, name)",
        program.space,
    )
    assert program.named(inputs="[Row(part, 1) for part in model.parts]") == {"model"}
