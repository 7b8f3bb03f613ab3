"""The option `cache` of tasks. Each function returns a random number, so an equal result shows a hit."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import rustray
from rustray.cache import Uncacheable
from rustray.cache.fingerprints import Fingerprint
from rustray.cache.tasks import cached_tasks
from rustray.client.session import current
from rustray.errors import OptionError
from rustray.model.options import TaskOptions
from tests.support import run_program
from tests.unit.cache.programs import run

DRAW = "import os, rustray\n@rustray.remote(cache=True)\ndef f(*args, **kwargs): return os.urandom(8), "


def call(function: Any, *args: object, **kwargs: object) -> Any:
    return rustray.get(function.remote(*args, **kwargs))


def test_the_same_call_does_not_run_again(capsys: pytest.CaptureFixture[str]) -> None:
    f = run(DRAW + "args")["f"]
    first = call(f, 1)
    assert first[1] == (1,)
    assert first == call(f, 1) == call(f.options(num_cpus=0.5), 1) == call(run("\n" + DRAW + "args")["f"], 1)
    others = [call(f, 2), call(f, 1, a=1), call(f.options(cache=False), 1)]
    assert first[0] not in [number for number, _args in others]
    assert call(run(DRAW + "args[:1]")["f"], 1) != first
    assert capsys.readouterr().err == "f() runs again: `f` has changed.\n"


@pytest.mark.slow
def test_a_large_result_is_saved_without_the_changes_of_its_reader() -> None:
    f = run("import numpy\n" + DRAW + "numpy.ones(100_000)")["f"]
    number, array = call(f)
    array[:] = 0
    again, saved = call(f)
    assert again == number and saved.sum() == 100_000
    assert call(rustray.remote(lambda result: result[1].sum()), f.remote()) == 100_000


@pytest.mark.slow
def test_a_variable_that_changes_in_place_reaches_the_task() -> None:
    names = run(DRAW + "table.sum()")
    table = names["table"] = np.zeros(100)
    first = call(names["f"])
    table[0] = 1
    assert call(names["f"])[1] == 1
    table[0] = 0
    assert call(names["f"]) == first


@pytest.mark.slow
@pytest.mark.parametrize("path", ["args[0]", "PATH"])
def test_a_worker_does_not_keep_the_old_content_of_a_file(path: str, tmp_path: Path) -> None:
    names = run(
        f"import functools\nload = functools.cache(lambda path: path.read_text())\n{DRAW}load({path})"
    )
    file = names["PATH"] = tmp_path / "input"
    for text in "abcdef":  # more calls than workers
        file.write_text(text)
        assert call(names["f"], *[file] * (path != "PATH"))[1] == text
        cached_tasks(current())._save()


def test_an_error_is_not_saved() -> None:
    f = run("def fail(): raise KeyError(os.urandom(8))\n" + DRAW + "fail()")["f"]
    errors = set()
    for _ in range(2):
        with pytest.raises(KeyError) as raised:
            call(f)
        errors.add(str(raised.value))
    assert len(errors) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "reason"),
    [
        (DRAW + "args\nx = rustray.put(1)", "the input contains an ObjectRef"),
        (DRAW + "h\nh = rustray.remote(type('A', (), {})).remote()", "`h` contains an actor handle"),
        (DRAW + "rustray.put(1)", "the result contains an ObjectRef"),
        (DRAW + "rustray.put(1), bytes(200_000)", "the result contains an ObjectRef"),
        (DRAW + "r.random()\nimport random\nr = random.Random(1)", "`r` has a random generator"),
        (DRAW + "open(args[0], 'w').write('a')\nx = OUTPUT", "has changed during the run"),
    ],
)
def test_in_doubt_the_task_runs_with_a_warning(program: str, reason: str, tmp_path: Path) -> None:
    names = run(program.replace("OUTPUT", repr(str(tmp_path / "output"))))
    with pytest.warns(UserWarning, match=f"The result of f\\(\\) is not cached: .*{reason}"):
        first, second = (call(names["f"], names.get("x"))[0] for _ in range(2))
        cached_tasks(current())._save()  # the warning may come from the saving thread
    assert first != second


def test_a_disk_that_cannot_be_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUSTRAY_DATA_DIR", os.devnull)
    with pytest.warns(UserWarning, match="cannot be used"):
        assert call(run(DRAW + "5")["f"])[1] == 5


def test_generators_and_several_results_are_refused() -> None:
    with pytest.raises(OptionError, match="cache=True needs a single result"):
        rustray.remote(cache=True)(lambda: (yield))
    with pytest.raises(OptionError, match="Return a tuple or a list"):
        rustray.remote(cache=True)(lambda: (1, 2)).options(num_returns=2)


@pytest.mark.slow
def test_the_next_program_gets_the_result_with_its_own_class(tmp_path: Path) -> None:
    program = """
import dataclasses, os, sys, rustray

@dataclasses.dataclass
class Fit:
    number: str

rustray.init(num_cpus=1)
fit = rustray.remote(lambda: Fit(os.urandom(8).hex()))
rustray.get(fit.remote())
assert "sqlite3" not in sys.modules
result = rustray.get(fit.options(cache=True).remote())
assert type(result) is Fit
print(result)
"""
    first = run_program(program, folder=tmp_path)
    assert "Fit(number=" in first and run_program("# a comment\n" + program, folder=tmp_path) == first


def test_the_runtime_env_of_init_is_in_the_key(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def digest(field: str, env: object) -> bytes:
        monkeypatch.setitem(current().info, field, env)
        return Fingerprint("f", abs, TaskOptions()).cache.digest

    copies = ["/one/runtime_envs/ab", "/two/runtime_envs/ab", "/two/runtime_envs/cd"]
    first, same, other = (digest("runtime_env", {"cwd": copy}) for copy in copies)
    assert first == same != other
    (tmp_path / "module.py").touch()
    assert digest("engine_env", ({"working_dir": str(tmp_path)}, float("inf"))) != other
    with pytest.raises(Uncacheable, match="has changed since init"):
        digest("engine_env", ({"working_dir": str(tmp_path)}, 0.0))
