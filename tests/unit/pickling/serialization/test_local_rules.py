"""The numbered rules of `rustray._pickling.serialization.local`. This process is first the driver, then the worker."""

from __future__ import annotations

import importlib
import pickle
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rustray._pickling.serialization import copies, deserialize
from rustray._pickling.serialization.global_names import imported_modules
from rustray._pickling.serialization.local import baseline, dependencies, importer, layers
from rustray._pickling.serialization.modules import Source
from rustray._pickling.serialization.pickler import OnArrival
from rustray._pickling.serialization.snapshot import take
from rustray.errors import SerializationError
from tests.support import local_modules
from tests.support.local_modules import Load

folder = local_modules.folder
load = local_modules.load


@pytest.fixture(autouse=True)
def driver_again(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(importer, "in_use", set())
    yield
    copies.leave()
    layers.remove_all()


def send(function: object) -> bytes:
    packed = take(function, "the function").packed
    return pickle.dumps(OnArrival(deserialize, packed.pickle, list(map(bytes, packed.buffers))))


def become_worker(*modules: Any) -> None:
    importer.forget(module.__name__ for module in modules)


def run(task: bytes) -> Any:
    return copies.Copy(task).value()


def test_a_changed_file_counts_only_after_a_reload(load: Load) -> None:
    module = load("""
        def read():
            return "old"
    """)
    Path(module.__file__).write_text("def read(): return 'edited'")
    before_reload = send(module.read)
    importlib.reload(module)
    after_reload = send(module.read)
    become_worker(module)
    assert run(before_reload) == "old"
    assert run(after_reload) == "edited"


def test_only_the_edits_are_sent(load: Load) -> None:
    module = load("""
        TABLE = {"large": bytes(100_000), "rate": 1}

        def read():
            return len(TABLE["large"]), TABLE["rate"]
    """)
    module.TABLE["rate"] = 2
    task = send(module.read)
    become_worker(module)
    assert bytes(1000) not in task
    assert run(task) == (100_000, 2)


def test_edits_are_applied_in_place(load: Load) -> None:
    module = load("""
        import threading

        STATE = {"lock": threading.Lock(), "rows": []}

        def read(rows=STATE["rows"]):
            with STATE["lock"]:
                return rows, rows is STATE["rows"]
    """)
    module.STATE["rows"].append(1)
    task = send(module.read)
    become_worker(module)
    assert run(task) == ([1], True)


@pytest.mark.parametrize("name", ["own_config", "own_data_import"])
def test_the_edits_of_a_module_that_the_code_may_import_are_sent(load: Load, folder: Path, name: str) -> None:
    (folder / f"{name}.py").write_text("RATE = 1")
    module = load(f"""
        def read():
            from {name} import RATE
            return RATE
    """)
    config = importlib.import_module(name)
    config.RATE = 2
    task = send(module.read)
    become_worker(module, config)
    assert run(task) == 2


LAZY_STATEMENTS = [
    pytest.param(statement, marks=pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15"))
    for statement in (
        "lazy import first.inner as other, second",
        "lazy from .first import second",
        "if can_import: lazy import first; lazy  from second import third",
    )
]


@pytest.mark.parametrize(
    "statement",
    [
        "import first.inner as other, second",
        "from . import first",
        "from .import first",
        "from ..first import (second,  # a remark (or two)\n third)",
        "from .data_import import first",
        "from data_import.readers import first",
        "if can_import: import first; import second",
        "from first \\\n import second",
        "from first \\\r\n import second",
        "from .... import too_high",
        "__lazy_modules__ = ['first']\nimport first",
        *LAZY_STATEMENTS,
    ],
)
def test_the_search_in_source_finds_the_same_imports_as_the_compiler(statement: str) -> None:
    expected = set()
    for module, members in imported_modules(compile(statement, "<module>", "exec"), "top.package"):
        expected.update([module], (f"{module}.{member}" for member in members))
    source = Source(statement.encode(), "module.py", is_package=False)
    assert dependencies.used_by("top.package.module", source) == expected


def test_an_edit_without_a_pickle_stays_behind_with_its_flag(load: Load) -> None:
    module = load("""
        import threading

        RATE = 1
        _lock = None
        _is_ready = False

        def read():
            global _lock, _is_ready
            if not _is_ready:
                _lock = threading.Lock()
                _is_ready = True
            with _lock:
                return RATE
    """)
    module.read()
    module.RATE = 2
    task = send(module.read)
    module.RATE = module.threading.Lock()
    with pytest.raises(SerializationError, match=r"\.RATE` has a _thread.lock"):
        send(module.read)
    become_worker(module)
    assert run(task) == 2


def test_loaded_values_stay_until_a_setting_changes(load: Load) -> None:
    module = load("""
        RATE = 1
        _model = None

        def model():
            global _model
            if _model is None:
                _model = [RATE]
            return _model
    """)
    unedited = send(module.model)
    module.RATE = 2
    edited = send(module.model)
    become_worker(module)
    loaded = run(edited)
    assert loaded == [2]
    assert run(edited) is loaded

    importlib.import_module(module.__name__).RATE = 3  # as a task may do
    assert run(edited) is not loaded
    assert run(edited) == [2]
    assert run(unedited) == [1]


def test_a_source_below_a_folder_without_init_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "study/models").mkdir(parents=True)
    (tmp_path / "study/__init__.py").touch()
    (tmp_path / "study/models/linear.py").write_text("RATE = 1")
    monkeypatch.syspath_prepend(tmp_path)
    assert dependencies.closure(["study.models.linear"]).keys() == {"study", "study.models.linear"}


def test_a_reload_keeps_the_groups_and_edits_of_other_modules(load: Load) -> None:
    other = load("""
        TABLE = {}

        def read():
            return TABLE
    """)
    group = baseline.groups[-1]
    other.TABLE["before"] = 1
    importlib.reload(load("RATE = 1"))
    other.TABLE["after"] = 2
    assert group in baseline.groups
    task = send(other.read)
    become_worker(other)
    assert run(task) == {"before": 1, "after": 2}
