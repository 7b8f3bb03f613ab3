"""Durable values on disk: they are found again, and damage is noticed."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import pytest

from rustray.node.durable_store import MAX_IN_DATABASE, DurableStore, FolderInUse, open_existing, open_new
from rustray.store.shared_memory import StoreError
from rustray.system.memory import memory_file
from tests.support import small_disk


@pytest.fixture
def memory() -> int:
    """A file with random bytes, like a segment of the object store."""
    file = memory_file("test", 1)
    os.write(file, os.urandom(4 * MAX_IN_DATABASE))
    return file


def found(folder: Path) -> DurableStore:
    store = open_existing(str(folder))
    assert store is not None
    return store


@pytest.mark.parametrize("size", [0, 10, MAX_IN_DATABASE + 1])
def test_a_value_is_found_after_a_restart(tmp_path: Path, memory: int, size: int) -> None:
    store = open_new(str(tmp_path))
    key, deleted = store.write(
        [({"name": "a"}, (memory, 4096, size)), ({"name": "b"}, (memory, 0, size))], {}
    )
    store.delete([deleted])
    assert open_existing(str(tmp_path)) is None  # another node uses the folder
    with pytest.raises(FolderInUse):
        DurableStore(str(next(tmp_path.iterdir())))
    store.close()
    store = found(tmp_path)
    assert list(store.records()) == [(key, size, {"name": "a"})]
    assert os.pread(store.open(key), size + 1, 0) == os.pread(memory, size, 4096)
    store.write([], {key: {"name": "c"}})
    assert list(store.records()) == [(key, size, {"name": "c"})]
    store.close()


def test_damaged_and_incomplete_files(tmp_path: Path, memory: int) -> None:
    store = open_new(str(tmp_path))
    (key,) = store.write([({}, (memory, 0, 2 * MAX_IN_DATABASE))], {})
    store.close()
    (file,) = tmp_path.glob("*/files/*")
    (file.parent / "00").write_bytes(b"the node was killed while it wrote this file")
    with file.open("r+b") as opened:
        opened.seek(100)
        opened.write(b"damage")
    store = found(tmp_path)
    assert list(file.parent.iterdir()) == [file]
    with pytest.raises(StoreError, match="damaged"):
        store.open(key)
    store.close()


def test_the_values_of_several_nodes_are_moved_to_one_folder(tmp_path: Path, memory: int) -> None:
    stores = [open_new(str(tmp_path)) for _ in range(3)]
    sizes = [10, 2 * MAX_IN_DATABASE]
    for number, store in enumerate(stores):
        store.write([({"name": f"{number}/{size}"}, (memory, number, size)) for size in sizes], {})
    for store in stores:
        store.close()
    store = found(tmp_path)
    assert len(list(tmp_path.iterdir())) == 1
    for key, size, record in store.records():
        offset = int(record["name"][0])
        assert os.pread(store.open(key), size, 0) == os.pread(memory, size, offset)
    assert len(list(store.records())) == 6
    store.close()


def test_a_change_that_fails_leaves_nothing(tmp_path: Path, memory: int) -> None:
    store = open_new(str(tmp_path))
    large, too_long = (memory, 0, 2 * MAX_IN_DATABASE), (memory, 0, 5 * MAX_IN_DATABASE)
    with pytest.raises(StoreError):
        store.write([({"name": "a"}, large), ({"name": "b"}, too_long)], {})
    assert list(store.records()) == [] and not list(tmp_path.glob("*/files/*"))
    store.close()


def test_a_store_accepts_changes_again_after_its_disk_was_full(tmp_path: Path, memory: int) -> None:
    with small_disk(tmp_path / "disk", "30m") as folder:
        store = open_new(str(folder))
        (key,) = store.write([({"name": "a"}, (memory, 0, 10))], {})
        with open(folder / "full", "wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(4096))
        with pytest.raises(Exception, match="space"):  # rocksdict raises `Exception` itself
            store.write([({"name": "b"}, (memory, 0, 60_000))], {})
        with pytest.raises(StoreError):
            store.delete([key])
        (folder / "full").unlink()
        store.write([], {key: {"name": "c"}})
        assert list(store.records()) == [(key, 10, {"name": "c"})]
        store.close()
