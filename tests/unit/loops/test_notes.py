"""The notes about what the workers of a loop cannot have."""

from __future__ import annotations

import ast
import contextlib
import io
import threading
from pathlib import Path
from types import FunctionType
from typing import Any

import pytest

from rustray._loops.compiler.notes import note_differences, note_lost_gradient, sets_seed
from rustray._pickling.serialization import setup_values

OUTSIDE = {
    "words": {"a", "b"},
    "numbers": {1, 2},
    "names": ["a", "b"],
    "single": {"a"},
    "lock": threading.Lock(),
}


def notes(body: str, *private: str, **outside: object) -> str:
    with contextlib.redirect_stderr(io.StringIO()) as printed:
        note_differences(ast.parse(body), OUTSIDE | outside, private)
    return printed.getvalue()


@pytest.mark.parametrize(
    ("body", "advice"),
    [
        ("[text.count(word) for word in words]", "sorted(words)"),
        ("for k, word in enumerate(words): pass", "sorted(words)"),
        ("' '.join(words)", "sorted(words)"),
    ],
)
def test_a_note_appears_once(body: str, advice: str) -> None:
    assert advice in notes(body)
    assert notes(body) == ""


@pytest.mark.parametrize(
    "body",
    [
        "for word in sorted(words): pass",
        "[word for word in names if word in words]",
        "[n for n in numbers], list(single)",
        "any(word in text for word in words)",
        "{word.upper() for word in words}",
    ],
)
def test_other_bodies_get_no_note(body: str) -> None:
    assert notes(body) == ""


def test_only_an_object_of_a_setup_cell_without_a_pickle_gets_a_note(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(setup_values, "_values", {})
    space: dict[str, Any] = {"__name__": "__main__"}
    cell = "import math\nrate, table, f = 1, {}, lambda: 1\nreads = (x for x in 'ab')"
    step = FunctionType(compile(cell, "<setup>", "exec"), space)
    with setup_values.assigned_by(step):
        step()
    assert notes("next(reads)", "reads", **space) == ""
    (note,) = notes("next(reads)", **space).splitlines()
    assert "--private reads" in note


@pytest.mark.parametrize(
    ("body", "helper", "expected"),
    [
        ("np.random.seed(k)", "pass", True),
        ("seed_everything(k)", "pass", True),
        ("with_seed(k)", "torch.manual_seed(k)", True),
        ("with_seed(k)", "df.sample(random_state=seed)", False),
        ("with_seed(k)", "print(args.seed)  # np.random.seed(1)", False),
        ("df.sample(random_state=seed).mean()", "pass", False),
        ("seeds.append(k)", "pass", False),
    ],
)
def test_only_a_call_sets_a_seed(body: str, helper: str, expected: bool, tmp_path: Path) -> None:
    cell = tmp_path / "cell.py"
    cell.write_text(f"def with_seed(k):\n    {helper}\ndef other():\n    random.seed(1)")
    space: dict[str, Any] = {}
    exec(compile(cell.read_text(), cell, "exec"), space)
    assert sets_seed(ast.parse(body).body, [space["with_seed"]]) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("result", "read", "has_note"),
    [
        ("model(x)", "model", True),
        ("[model(x)]", "model", True),
        ("model(x).detach()", "model", False),
        ("model(x).item()", "model", False),
        ("[torch.nn.Linear(1, 1)]", "model", False),
        ("x * 2", "model", False),
        ("torch.ones(1, requires_grad=True)", "x", False),
    ],
)
def test_a_lost_gradient(result: str, read: str, has_note: bool, capsys: pytest.CaptureFixture[str]) -> None:
    torch = pytest.importorskip("torch")
    space = {"torch": torch, "model": torch.nn.Linear(1, 1), "x": torch.ones(1)}
    space["loss"] = eval(result, space)
    note_lost_gradient(space, written=["loss"], read=[read])
    assert ("gives `model` no gradient" in capsys.readouterr().err) == has_note
