"""Views of a segment: independent values that share memory until they are written to."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from rustray.store import copy_on_write
from rustray.store.copy_on_write import COPY_BYTES, MAPPINGS, PrivateViews
from rustray.store.shared_memory import create_segment

SIZE = 16 << 20
BIG = 4 << 20


def nothing() -> None:
    pass


@pytest.fixture
def views(tmp_path: Path) -> Iterator[PrivateViews]:
    fd = create_segment(str(tmp_path), SIZE)
    os.pwrite(fd, b"a" * SIZE, 0)
    made = PrivateViews(fd, SIZE)
    yield made
    made.close()
    os.close(fd)


@pytest.mark.parametrize("size", [100, BIG])
def test_no_other_view_sees_a_write(views: PrivateViews, size: int) -> None:
    shown = [views.view(4096, size, nothing) for _ in range(5)]
    for number, view in enumerate(shown):
        view[size - 1] = number
    assert [view[size - 1] for view in shown] == [0, 1, 2, 3, 4]
    assert os.pread(views._fd, 1, 4096 + size - 1) == b"a"
    assert bytes(views.view(4096, size, nothing)) == b"a" * size


def test_the_next_view_of_a_range_does_not_see_what_was_written(views: PrivateViews) -> None:
    for _ in range(3):
        view = views.view(0, BIG, nothing)
        assert view[BIG - 1] == ord("a")
        view[BIG - 1] = ord("x")
        del view
        os.pwrite(views._fd, b"b", 0)  # another object has the range now
        assert bytes(views.view(0, 100, nothing)) == b"b" + b"a" * 99
    assert len(views._mappings) == 1


def test_values_in_a_loop_alternate_between_two_mappings(views: PrivateViews) -> None:
    addresses = set()
    kept = views.view(0, BIG, nothing)
    for _ in range(10):
        kept = views.view(0, BIG, nothing)
        addresses.add(np.frombuffer(kept, "u1").ctypes.data)
    assert len(addresses) == 2


def test_many_small_views_of_one_range_are_copies(views: PrivateViews) -> None:
    released: list[int] = []
    shown = [views.view(0, COPY_BYTES // 2, lambda: released.append(1)) for _ in range(20)]
    assert len(views._mappings) == MAPPINGS and len(released) == 20 - MAPPINGS
    assert all(bytes(view[:3]) == b"aaa" for view in shown)


def test_views_are_copies_where_memory_cannot_be_mapped(
    views: PrivateViews, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copy_on_write, "_mmap", lambda *_arguments: copy_on_write._MAP_FAILED)
    view = views.view(4096, BIG, nothing)
    view[0] = 0
    assert bytes(view[1:]) == b"a" * (BIG - 1) and views.view(4096, BIG, nothing)[0] == ord("a")


@pytest.mark.linux
def test_written_memory_is_freed(views: PrivateViews) -> None:
    def private_bytes() -> int:
        with open("/proc/self/status") as status:
            return next(int(line.split()[1]) * 1024 for line in status if line.startswith("RssAnon"))

    before = private_bytes()
    view = views.view(0, SIZE, nothing)
    np.frombuffer(view, "u1")[:] = 1
    assert private_bytes() - before > SIZE * 0.9
    del view
    views.discard_written()
    assert private_bytes() - before < SIZE * 0.3


def test_threads_view_and_write_the_same_range(views: PrivateViews) -> None:
    wrong: list[int] = []

    def work(number: int) -> None:
        for _ in range(100):
            array = np.frombuffer(views.view(0, BIG, nothing), "u1")
            array[::4096] += np.uint8(number)
            if not (array[::4096] == ord("a") + number).all():
                wrong.append(number)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(1, 5)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not wrong
