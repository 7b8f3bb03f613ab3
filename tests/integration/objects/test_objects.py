"""Objects with real processes: values are returned unchanged, arrays are not copied, and full memory is handled."""

import collections
import dataclasses
import datetime
import decimal
import enum
import gc
import time
import uuid

import numpy as np
import pytest

import rustray
from rustray._base.wire.messages.queries import ClusterSamples, StoreStats
from rustray._client.session import current
from tests.support import WAIT_S, eventually, run_program, small_disk
from tests.support.fixtures import cluster_fixture

MIB = 1 << 20


cluster = cluster_fixture(num_cpus=2, object_store_memory=64 * MIB)


class Color(enum.Enum):
    RED = 1


@dataclasses.dataclass
class Point:
    x: float
    y: float


VALUES = [
    None,
    True,
    0,
    -(2**200),
    1.5,
    1 + 2j,
    "text \N{SNOWMAN} \ud800",
    "long" * 100_000,
    b"",
    b"x" * 1_000_000,
    bytearray(b"ab"),
    [],
    (),
    {},
    {1: [2, (3, {"four": {5}})]},
    frozenset({1}),
    range(10),
    slice(1, 2),
    datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC),
    decimal.Decimal("1.10"),
    uuid.UUID(int=1),
    collections.OrderedDict(a=1),
    collections.Counter("abca"),
    Color.RED,
    Point(1.0, 2.0),
    int,
    len,
]


@pytest.mark.parametrize("value", VALUES, ids=lambda value: f"{type(value).__name__}-{str(value)[:8]!a}")
def test_values_are_returned_unchanged(value):
    got = rustray.get(rustray.put(value))
    assert got == value and type(got) is type(value)

    @rustray.remote
    def through_a_task(x):
        return x

    got = rustray.get(through_a_task.remote(value))
    assert got == value and type(got) is type(value)


@pytest.mark.parametrize("dtype", ["float64", "int8", "bool", "complex128", "U5", "datetime64[s]", "f4,i8"])
def test_arrays_keep_their_type_and_values(dtype):
    for shape in [(), (0,), (3,), (500, 700)]:
        array = np.zeros(shape, dtype)
        for form in (array, array.T, array[::2] if array.ndim else array):
            got = rustray.get(rustray.put(form))
            assert got.dtype == form.dtype and got.shape == form.shape and (got == form).all()


def test_arrays_of_objects():
    array = np.array([{"a": 1}, None, [2]], dtype=object)
    assert (rustray.get(rustray.put(array)) == array).all()


def private_bytes():
    """Return how much memory this process shares with no other process, in bytes."""
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) * 1024 for line in status if line.startswith("RssAnon"))


class TestViews:
    @pytest.mark.linux
    def test_arrays_are_shared_until_they_are_written_to(self):
        ref = rustray.put(np.zeros(12 * MIB, dtype=np.uint8))
        one, two = rustray.get(ref), rustray.get(ref)
        assert one.sum() == two.sum() == 0
        before = private_bytes()
        three = rustray.get(ref)
        one[:MIB], two[:MIB] = 1, 2
        assert (one.sum(), two.sum(), three.sum()) == (MIB, 2 * MIB, 0)
        assert private_bytes() - before < 6 * MIB
        assert rustray.get(rustray.put(one)).sum() == MIB
        del one, two, three
        assert rustray.get(ref).sum() == 0

    @pytest.mark.parametrize("size", [3, 50_000, 1_000_000])
    def test_tasks_and_actors_can_change_their_arguments(self, size):
        @rustray.remote
        def add(array, number):
            array += number
            return array

        @rustray.remote
        class Adder:
            def add(self, array, number):
                self.last = array
                array += number
                return int(array[-1])

        array = np.zeros(size, dtype=np.int64)
        ref = rustray.put(array)
        assert rustray.get([add.remote(ref, 1)] * 2)[1][0] == 1
        assert rustray.get(add.remote(rustray.get(add.remote(array, 2)), 3))[-1] == 5
        adder = Adder.remote()
        assert rustray.get([adder.add.remote(ref, number) for number in (5, 6, 7)]) == [5, 6, 7]
        assert rustray.get(ref)[-1] == 0 == array[-1]

    def test_an_array_is_valid_after_its_ref_was_deleted(self):
        ref = rustray.put(np.full(2 * MIB, 7, dtype=np.uint8))
        view = rustray.get(ref)[::2]
        del ref
        gc.collect()
        for number in range(60):
            rustray.put(np.full(2 * MIB, number, dtype=np.uint8))
        assert (view == 7).all()

    def test_an_object_is_freed_after_its_last_array(self):
        eventually(lambda: current().requests.query(StoreStats())["used"] == 0)
        view = rustray.get(rustray.put(np.ones(MIB, dtype=np.uint8)))
        assert current().requests.query(StoreStats())["used"] >= MIB
        del view
        eventually(lambda: current().requests.query(StoreStats())["used"] == 0)

    def test_an_actor_can_keep_an_argument(self):
        @rustray.remote
        class Keeper:
            def keep(self, array):
                self.array = array

            def total(self):
                return int(self.array.sum())

        keeper = Keeper.remote()
        rustray.get(keeper.keep.remote(rustray.put(np.ones(MIB, dtype=np.uint8))))
        for number in range(80):
            rustray.put(np.full(2 * MIB, number, dtype=np.uint8))
        assert rustray.get(keeper.total.remote()) == MIB


class TestReferences:
    def test_refs_are_hashable_and_comparable(self):
        one, two = rustray.put(1), rustray.put(2)
        assert one != two and len({one, two, one}) == 2
        assert one.hex() in repr(one) and len(one.binary()) == 16

    def test_an_object_whose_ref_was_pickled_by_the_user_is_kept(self):
        import pickle

        data = pickle.dumps(
            rustray.put({"kept": "forever"})
        )  # RustRay cannot know when the pickle is deleted
        gc.collect()
        assert rustray.get(pickle.loads(data)) == {"kept": "forever"}

    def test_a_long_chain_of_refs_in_refs(self):
        ref = rustray.put("the end")
        for _ in range(3000):
            ref = rustray.put([ref])
        inner = rustray.get(ref)
        del ref
        for _ in range(2999):
            inner = rustray.get(inner[0])
        assert rustray.get(inner[0]) == "the end"

    def test_put_does_not_accept_a_ref(self):
        with pytest.raises(TypeError, match="ObjectRef"):
            rustray.put(rustray.put(1))


class TestPressure:
    @pytest.fixture(autouse=True)
    def empty(self):
        gc.collect()
        eventually(lambda: current().requests.query(StoreStats())["used"] == 0)
        yield
        gc.collect()
        store = current().requests
        eventually(
            lambda: store.query(StoreStats())["used"] + store.query(StoreStats())["spilled_bytes"] == 0
        )

    def test_objects_are_spilled_and_restored(self):
        query = current().requests.query
        began = time.time()
        refs = [rustray.put(np.full(4 * MIB, number, dtype=np.uint8)) for number in range(50)]
        assert query(StoreStats())["spilled_bytes"] > 0
        for number, ref in enumerate(refs):
            assert (rustray.get(ref) == number).all()
        # The writer of an object that was never moved reads it without a request.
        assert rustray.get([rustray.remote(np.max).remote(ref) for ref in refs]) == list(range(50))
        for name in ("spilled_per_s", "restored_per_s"):
            eventually(lambda name=name: any(sample[name] > 0 for sample in query(ClusterSamples(began))))

    @pytest.mark.slow
    def test_spilled_objects_of_different_sizes(self):
        sizes = [200_000, 5 * MIB, 1 * MIB, 300_000] * 25
        refs = [rustray.put(np.full(size, n % 251, dtype=np.uint8)) for n, size in enumerate(sizes)]
        for n, (size, ref) in enumerate(zip(sizes, refs, strict=True)):
            got = rustray.get(ref)
            assert got.size == size and got[0] == got[-1] == n % 251

    def test_spilled_results_are_arguments_of_other_tasks(self):
        @rustray.remote
        def make(number):
            return np.full(4 * MIB, number, dtype=np.uint8)

        @rustray.remote
        def total(array):
            return int(array[0]) * len(array)

        refs = [make.remote(number) for number in range(40)]
        totals = [total.remote(ref) for ref in refs]
        assert rustray.get(totals) == [number * 4 * MIB for number in range(40)]

    def test_arrays_in_use_can_be_larger_than_the_store(self):
        refs = [rustray.put(np.full(4 * MIB, number, dtype=np.uint8)) for number in range(30)]
        arrays = rustray.get(refs)
        assert all((array == number).all() for number, array in enumerate(arrays))
        arrays += [
            rustray.get(rustray.put(np.full(4 * MIB, number, dtype=np.uint8))) for number in range(30, 40)
        ]
        assert [int(array[-1]) for array in arrays] == list(range(40))

    def test_an_object_and_the_arguments_of_a_task_can_be_larger_than_the_store(self):
        @rustray.remote
        def double(*arrays):
            return np.concatenate(arrays) * 2

        parts = [rustray.put(np.full(30 * MIB, number, dtype=np.uint8)) for number in range(3)]
        doubled = rustray.get(double.remote(*parts))
        assert [int(doubled[number * 30 * MIB]) for number in range(3)] == [0, 2, 4]
        assert rustray.get(rustray.put(doubled)).nbytes == 90 * MIB

    def test_a_write_to_an_array_on_disk_changes_only_that_array(self):
        ref = rustray.put(np.ones(65 * MIB, dtype=np.uint8))
        array = rustray.get(ref)
        array[:] = 2
        assert (rustray.get(ref) == 1).all()

    def test_memory_that_an_actor_keeps_does_not_stop_others(self):
        @rustray.remote(num_cpus=0)
        class Keeper:
            def keep(self, refs):
                self.arrays = rustray.get(refs)

        refs = [rustray.put(np.full(4 * MIB, number, dtype=np.uint8)) for number in range(30)]
        keeper = Keeper.remote()
        rustray.get(keeper.keep.remote(refs[-15:]))
        for number, ref in enumerate(refs):
            assert (rustray.get(ref, timeout=WAIT_S) == number).all()


@pytest.mark.slow
def test_all_objects_can_be_read_while_memory_and_disk_are_full(tmp_path):
    program = """
        import os, sys, warnings
        import numpy as np, rustray
        warnings.filterwarnings("ignore", "object_spilling_directory=.* is in memory")
        rustray.init(num_cpus=1, object_store_memory=32 << 20, object_spilling_directory=sys.argv[1])

        @rustray.remote
        def first(array):
            return int(array[0])

        @rustray.remote(num_cpus=0)
        class Holder:
            def hold(self):
                self.ref = rustray.put(bytes(1 << 20))
                return os.getpid()

        holder = Holder.remote()
        pid = rustray.get(holder.hold.remote())
        for turn in range(2):
            refs = []
            try:
                while True:
                    refs.append(rustray.put(np.full(1 << 20, len(refs), dtype=np.uint8)))
            except rustray.exceptions.ObjectStoreFullError as error:
                assert "MiB by this process" in str(error) and sys.argv[1] in str(error), error
                assert f"MiB by an actor (pid {pid})" in str(error), error
            assert 40 < len(refs) < 64 and not os.listdir(sys.argv[1]), len(refs)
            assert all((rustray.get(ref) == n).all() for n, ref in enumerate(refs))
            assert rustray.get([first.remote(ref) for ref in refs]) == list(range(len(refs)))
            del refs
        print("all right")
    """
    with small_disk(tmp_path / "disk", "32m") as disk:
        assert run_program(program, str(disk), folder=tmp_path) == "all right\n"
