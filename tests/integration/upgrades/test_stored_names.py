"""A pickle names the functions and classes that restore it. These names must outlive each release."""

from __future__ import annotations

import pickle
import re
import shutil
import subprocess
import sys
from io import BytesIO
from pathlib import Path

import pytest

import rustray
from rustray import stable
from rustray._base.system import bytecode
from tests.support import ROOT, WAIT_S
from tests.support.stored_names import names_in, names_in_folder


def test_each_name_in_each_stored_pickle_resolves(frozen: Path) -> None:
    names = names_in_folder(frozen)
    assert {("rustray.stable", "task_error"), ("rustray.stable", "make_class")} <= names
    for module, name in names:
        reference = pickle.PROTO + b"\5" + pickle.GLOBAL + f"{module}\n{name}\n".encode() + pickle.STOP
        assert callable(bytecode.Unpickler(BytesIO(reference)).load()), (module, name)
    private = {module.removeprefix("rustray.") for module, _name in names if module.startswith("rustray._")}
    assert private <= stable.STORED_MODULES.keys()


def test_new_pickles_name_no_private_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUSTRAY_DATA_DIR", str(tmp_path))
    with rustray.init("local", num_cpus=1):
        results = rustray.map(float, ["1", "x"], errors="keep", progress=False)
        with pytest.raises(rustray.errors.MapError) as raised:
            rustray.map(float, ["1", "x"], progress=False)
        values = [results, dict(results.items()), results.failed, raised.value, rustray.per_worker(dict)]
        values += [rustray.runtime_env.RuntimeEnv(env_vars={"A": "b"}), list(rustray.grid(n=[1]))]
        rustray.put([values, lambda: 1, rustray.remote(abs)], name="values", durable=True)
    names = names_in(pickle.dumps(values)) | names_in_folder(tmp_path)
    assert ("rustray.stable", "code") in names
    assert not {(module, name) for module, name in names if module.startswith("rustray._")}


READ = """
import pickle, sys, rustray
values = pickle.loads(open(sys.argv[1], "rb").read())
print(rustray.__file__, type(values["recipe"]).__module__, values["failed"][0].input)
"""


def test_old_pickles_open_after_their_package_has_moved(frozen: Path, tmp_path: Path) -> None:
    old = stable.STORED_MODULES["_runtime.worker.loaded_values"].rpartition(".")[0]
    copy = Path(
        shutil.copytree(ROOT / "rustray", tmp_path / "moved/rustray", ignore=shutil.ignore_patterns("*.pyc"))
    )
    (copy / old.replace(".", "/")).rename(copy / "_moved")
    for file in copy.rglob("*.py"):
        is_key = r'[\w.]*": "' if file.name == "stable.py" else "$^"
        file.write_text(re.sub(rf"(?<!\w){re.escape(old)}\b(?!{is_key})", "_moved", file.read_text()))
    command = [sys.executable, "-c", READ, frozen / "pickles/public"]
    ran = subprocess.run(command, cwd=copy.parent, capture_output=True, text=True, timeout=2 * WAIT_S)
    assert ran.stdout.split() == [str(copy / "__init__.py"), "rustray._moved.loaded_values", "x"], ran.stderr
