"""The results of one map are the inputs of the next."""

import itertools
import pickle
import random
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import rustray
from rustray._base.model.runs import chains_of
from rustray._base.wire.messages.queries import ListRuns
from rustray._client.session import current
from rustray._maps import progress
from rustray._maps.records import Origin
from rustray._maps.saved.lookup import map_values
from rustray._values.encoding import StoredValue
from rustray.errors import OptionError
from tests.support import WAIT_S, Gate, eventually, run_program
from tests.support.ssh_server import also_over_ssh
from tests.unit.fingerprints.programs import run

pytestmark = also_over_ssh("cluster")

FILES = [f"f{number}.csv" for number in range(6)]
LARGE = 50_000


@pytest.fixture(autouse=True)
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUSTRAY_DATA_DIR", str(tmp_path / "store"))


@pytest.fixture
def gate(tmp_path: Path) -> Iterator[Gate]:
    yield (gate := Gate(tmp_path / "gate"))
    gate.open()


def load(path: str) -> int:
    return int(path[1]) if path != "f3.csv" else int("n/a")


def slow_first(gate: Gate, number: int) -> int:
    if number == 0:
        gate.wait()
    return number


def double(number: Any) -> Any:
    return 2 * number


def array_of(number: int) -> Any:
    return np.full(LARGE, number)


@pytest.mark.parametrize("block", [True, False])
def test_a_failed_input_stays_failed_under_its_first_label(block: bool) -> None:
    tables = rustray.map(load, FILES, errors="keep", block=block)
    texts = rustray.map(str, tables, errors="keep", block=block)
    lengths = rustray.map(lambda text: 10 // int(text), texts, errors="keep")
    assert [(path, type(error.cause)) for path, error in lengths.failed] == [  # type: ignore[attr-defined]
        ("f0.csv", ZeroDivisionError),
        ("f3.csv", ValueError),
    ]
    assert lengths.to_pandas()["path"].tolist() == FILES and lengths[5] == 2
    with pytest.raises(rustray.MapError, match=r"f3.csv +ValueError: .* in load\(\)"):
        rustray.map(str, texts)


@pytest.mark.parametrize("inputs", [range(6), "iterator"])
def test_one_slow_input_holds_back_no_other(gate: Gate, inputs: Any) -> None:
    first = rustray.map(
        partial(slow_first, gate), iter(range(6)) if inputs == "iterator" else inputs, block=False
    )
    second = rustray.map(double, first, block=False)
    third = rustray.map(double, second, block=False)
    assert sorted(itertools.islice(third.as_completed(), 5)) == [(n, 4 * n) for n in range(1, 6)]
    for stage in second, third:
        assert "It waits for slow_first for number=0." in str(rustray.explain(stage))
    ids = [stage._state.run_id for stage in (first, second, third)]
    eventually(
        lambda: (
            ids in ([run.id for run in chain] for chain in chains_of(current().requests.query(ListRuns())))
        )
    )
    gate.open()
    assert third.wait().items() == [(n, 4 * n) for n in range(6)]


@pytest.mark.parametrize("count", [0, 1, 7, 8, 5000])
@pytest.mark.parametrize("source", [list, iter])
def test_groups_are_those_of_a_list(count: int, source: Any) -> None:
    first = rustray.map(double, source(range(count)), block=False)
    groups = rustray.map(lambda group: [group[0]] * len(group), first, batch_size=4)
    assert groups == [n // 4 * 8 for n in range(count)]


def test_random_numbers_do_not_depend_on_the_order_of_arrival(gate: Gate) -> None:
    def draw(_number: int) -> float:
        return random.random()

    late = rustray.map(
        draw, rustray.map(partial(slow_first, gate), range(6), block=False), seed=1, block=False
    )
    next(late.as_completed())
    gate.open()
    assert late.wait() == rustray.map(draw, range(6), seed=1)


@pytest.mark.parametrize("block", [True, False])
def test_several_arguments(block: bool) -> None:
    tables = rustray.map(load, FILES, errors="keep", block=block)
    names = rustray.map(str.upper, FILES, block=block)
    others = [[n] for n in range(6)], itertools.repeat("r"), itertools.count(), dict.fromkeys("abcdef", 7)
    rows = rustray.map(lambda *row: row, others[0], tables, names, *others[1:], errors="keep", block=False)
    others[0][5].append("too late")
    assert rows.wait().items()[5] == ("f5.csv", ([5], 5, "F5.CSV", "r", 5, 7))
    assert [path for path, _error in rows.failed] == ["f3.csv"]
    with pytest.raises(OptionError, match="different lengths: 2, 6"):
        rustray.map(max, names, [1, 2])
    with pytest.raises(OptionError, match="an iterator with 2 items"):
        rustray.map(max, names, iter("ab"))


def test_labels_of_grids_and_of_large_inputs() -> None:
    areas = rustray.map(lambda a, b: a * b, rustray.grid(a=[1, 2], b=[3]))
    assert rustray.map(double, areas).to_pandas().values.tolist() == [[1, 3, 6], [2, 3, 12]]
    arrays = [np.zeros(LARGE), np.ones(LARGE)]
    assert rustray.map(double, rustray.map(len, arrays)).items()[1][0] is arrays[1]
    assert rustray.map(double, pickle.loads(pickle.dumps(areas))).items()[1] == ({"a": 2, "b": 3}, 12)


def test_the_program_may_change_values_and_lists() -> None:
    lists = rustray.map(lambda n: [n], range(3))
    lists[1].append(5)
    assert rustray.map(sum, lists).items() == [(0, 0), (1, 6), (2, 2)]
    lists.reverse()
    assert rustray.map(sum, lists).items() == [([2], 2), ([1, 5], 6), ([0], 0)]


def test_the_program_may_change_the_large_values_of_items() -> None:
    arrays = rustray.map(array_of, range(3), block=False)
    for _number, array in arrays.items():
        array += 10
    assert arrays[1][0] == 11 and [array[0] for array in arrays] == [10, 11, 12]
    assert rustray.map(np.max, arrays).items() == [(0, 10), (1, 11), (2, 12)]
    assert arrays.to_pandas()["value"][2][0] == 12


def test_a_stop_ends_the_later_stages(gate: Gate) -> None:
    first = rustray.map(partial(slow_first, gate), range(3), block=False)
    third = rustray.map(double, rustray.map(double, first, block=False), block=False)
    assert len(list(itertools.islice(third.as_completed(), 2))) == 2
    first.cancel()
    with pytest.raises(rustray.MapError, match=r"(?s)2 of 3 done, 1 stopped.*double has ended early"):
        third.wait(WAIT_S)
    with pytest.raises(rustray.MapError, match="slow_first was stopped before this element had finished"):
        rustray.map(str, first)


def test_an_error_of_the_first_iterator_ends_the_later_stages(gate: Gate) -> None:
    def inputs() -> Any:
        yield 1
        gate.wait()
        raise KeyError

    second = rustray.map(double, rustray.map(double, inputs(), block=False), block=False)
    gate.open()
    with pytest.raises(rustray.MapError, match="has ended early"):
        second.wait(WAIT_S)


def test_a_quick_stage_keeps_pace_until_the_next_one_ends(gate: Gate) -> None:
    start = Gate(gate.path.with_name("start"))
    first = rustray.map(lambda n: start.wait() or np.full(500_000, n), range(400), block=False)
    second = rustray.map(lambda _array: gate.wait(), first, max_concurrency=1, block=False)
    start.open()
    gate.wait_for_waiters()
    eventually(lambda: first._state.done > 5 and not first._state.report.batches)
    assert first._state.done < 100
    before = first._state.done
    second.cancel()
    eventually(lambda: first._state.done > before + 10)
    first.cancel()


def test_values_that_nothing_can_reach_are_freed() -> None:
    kept = rustray.map(array_of, range(6), block=False)
    assert rustray.map(np.max, kept) == list(range(6)) and kept[5][0] == 5
    arrays = [rustray.map(array_of, range(6), block=False)]
    state = arrays[0]._state
    last = rustray.map(lambda array: 1 // int(array[0]), arrays.pop(), errors="keep")
    assert [type(value) is StoredValue for value in state.values] == [True] + [False] * 5
    with pytest.raises(rustray.MapError, match="ZeroDivisionError"):
        last._state.repeat(0, 0)  # type: ignore[misc]


MEMORY = """
import functools, numpy as np, rustray
from rustray.util.state import list_objects
rustray.init("local", num_cpus=2)

def stored_bytes(array):
    return 0 if array[0] % 10 else sum(row["object_size"] for row in list_objects(limit=1000))

stage = functools.partial(rustray.map, block=False, progress=False)
sizes = stage(stored_bytes, stage(np.negative, stage(lambda n: np.full(1 << 20, n), range(120))))
print(f'at most {max(sizes.wait()) >> 23} arrays')
"""


def test_the_store_holds_only_some_values_of_a_long_chain(tmp_path: Path) -> None:
    (most,) = re.findall(r"at most (\d+) arrays", run_program(MEMORY, folder=tmp_path))
    assert 0 < int(most) < 90  # of 240


def test_two_stages_may_change_their_copies_of_one_value() -> None:
    def spoil(array: Any) -> int:
        array += 1
        return int(array[-1])

    arrays = rustray.map(array_of, range(4), block=False)
    assert rustray.map(spoil, arrays) == rustray.map(spoil, arrays) == [1, 2, 3, 4]


STAGES = """
import numpy as np, os
def load(n): return np.full(SIZE, n)
def clean(array): return array * (FACTOR if array[0] == 2 else 1)
def score(array): return int(array[0]), os.urandom(8)
"""


@pytest.mark.parametrize("size", [1, LARGE])
def test_equal_inputs_are_not_computed_again_after_an_edit(size: int) -> None:
    def chain(factor: int, *, block: bool = False) -> Any:
        stages = run(f"SIZE, FACTOR = {size}, {factor}\n{STAGES}")
        results: Any = range(4)
        for name in "load", "clean", "score":
            results = rustray.map(stages[name], results, cache=True, block=block)
        return results.wait()

    first, second = chain(1), chain(5)
    assert [old == new for old, new in zip(first, second, strict=True)] == [True, True, False, True]
    assert second[2][0] == 10 and chain(5, block=True) == list(second)


def test_a_background_map_loads_only_some_cached_values_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(map_values, "PORTION_BYTES", 2 * 8 * LARGE)
    rustray.map(array_of, range(12), cache=True)
    arrays = rustray.map(array_of, range(12), cache=True, block=False)
    assert rustray.map(np.max, arrays) == list(range(12))
    assert arrays._state.counts[Origin.CACHE] == 12 and max(map(len, arrays._state.order)) == 2


@pytest.mark.parametrize("make", [abs, array_of])
def test_a_stage_resumes_values_that_have_arrived_in_any_order(gate: Gate, make: Any) -> None:
    def stage(bad: int, first: Any) -> Any:
        source = f"import numpy, os\ndef f(x): return 1 / int(numpy.max(x) != {bad}), os.urandom(8)"
        return rustray.map(run(source)["f"], first, errors="keep", resume="force", block=False)

    def first() -> Any:
        return rustray.map(lambda n: make(slow_first(gate, n)) if n != 4 else 1 / 0, range(40), block=False)

    failed = stage(2, first())
    next(failed.as_completed())
    gate.open()
    assert [number for number, _error in failed.wait().failed] == [2, 4]
    assert rustray.runs(failed._state.run_id)[0].results.items()[:2] == failed.items()[:2]
    resumed = stage(-1, first()).wait(WAIT_S)
    assert resumed[:2] == failed[:2] and resumed[5:] == failed[5:], progress.details(resumed._state)
    assert resumed._state.counts[Origin.COMPUTED] == 1


CLASSES = """
import os, pathlib, sys, numpy as np, rustray
pathlib.Path("shapes.py").write_text('''
SCALE = 1
class Tile:
    def __init__(self, pixels): self.pixels = pixels
    def area(self): return int(self.pixels[0]) * SCALE
''')
sys.path.insert(0, ".")
import shapes
program, SCALE = os.getpid(), 1

class Image:
    def __init__(self, pixels): self.pixels = pixels
    def area(self): return int(self.pixels[0]) * SCALE
    def __setstate__(self, state):
        assert os.getpid() != program
        vars(self).update(state)

rustray.init("local", num_cpus=2)
images = rustray.map(lambda n: Image(np.full(50_000, n)), range(4), block=False).wait()
tiles = rustray.map(lambda n: shapes.Tile(np.full(50_000, n)), range(4), block=False).wait()
SCALE = shapes.SCALE = 10
for results in images, tiles:
    print(rustray.map(lambda shape: shape.area(), results, runtime_env={"env_vars": {"NEW_WORKER": "1"}}))
"""


def test_large_objects_skip_the_program_and_have_its_present_code(tmp_path: Path) -> None:
    assert run_program(CLASSES, folder=tmp_path).count("[0, 10, 20, 30]") == 2
