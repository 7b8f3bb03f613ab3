"""A note names the variables that contain the inputs of a map."""

from __future__ import annotations

import gc
import itertools
import pickle
import re
import weakref
from typing import Any

import pytest

from rustray._runtime.cache.fingerprints import Subject
from rustray._runtime.client import clock
from rustray._runtime.maps.driver import shared_inputs
from rustray._runtime.maps.driver.inputs import grid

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
        shared_inputs.note_shared_inputs(eval(inputs, self.space), subject=subject, cell=None)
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
