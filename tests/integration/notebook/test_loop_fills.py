"""Each way to keep state, in each holder, gives the values of plain Python or is refused. No spelling decides that."""

import itertools
import re
import textwrap

import pytest

from tests.support.notebook import RESET, value_of

# Each call waits for a second process, so that two workers take part even on a busy machine.
MEET = """
import os, time
def meet():
    os.makedirs(f"{0}/{{os.getpid()}}", exist_ok=True)
    deadline = time.monotonic() + 60
    while len(os.listdir("{0}")) < 2 and time.monotonic() < deadline:
        time.sleep(0.01)
"""
FIRST = "if S is None:\n    S = x\nreturn x - S"
SQUARES = "if x not in S:\n    S[x] = x * x\nreturn S[x]"
REFUSED = {
    "failed": ("[]", "S.append(x)\nreturn x"),
    "warnings": ("[]", "S.append(x)\nreturn x"),
    "n_warnings": ("0", "S += 1\nreturn S"),
    "cache_misses": ("[]", "S.append(x)\nreturn len(S)"),
    "memos": ("[]", "S.append(x)\nreturn len(S)"),
    "reference": ("None", FIRST),
    "_reference": ("None", FIRST),
    "first_of": ("{}", "return S.setdefault(x % 2, x)"),
    "_first_of": ("{}", "return S.setdefault(x % 2, x)"),
    "_cache": ("{}", "S[x] = x * x\nreturn x"),
    "_seen": ("{}", "S[x] = True\nreturn x"),
    "_ids": ("{}", "return S.setdefault(str(x), len(S))"),
}
FILLS = {
    "squares": ("{}", SQUARES),
    "_squares": ("{}", SQUARES),
    "_model": ("None", "if S is None:\n    S = [7]\nreturn S[0] * x"),
}
HOLDERS = "global", "instance", "class", "module"
INPUTS = [10, 12, 14, 16]
_numbers = itertools.count()


def program(holder, name, start, body):
    def with_state(place, depth=1):
        return textwrap.indent("meet()\n" + re.sub(r"\bS\b", place, body), "    " * depth)

    if holder == "instance":
        methods = f"    def __init__(self): self.{name} = {start}\n"
        methods += f"    def step(self, x):\n{with_state(f'self.{name}', 2)}"
        return f"class Box:\n{methods}\nbox = Box()\ndef step(x): return box.step(x)"
    if holder == "class":
        return f"class Box:\n    {name} = {start}\ndef step(x):\n{with_state(f'Box.{name}')}"
    return f"{name} = {start}\ndef step(x):\n    global {name}\n{with_state(name)}"


@pytest.fixture
def define(notebook, tmp_path):
    """Return a function that gives the notebook a `step`, and returns its plain values."""

    def run(holder, text):
        plain = {"meet": lambda: None}
        exec(text, plain)
        text = MEET.format(tmp_path / ".met") + text
        if holder == "module":
            module = f"kept_{next(_numbers)}"
            (tmp_path / f"{module}.py").write_text(text)
            text = f"import sys\nsys.path.append({str(tmp_path)!r})\nfrom {module} import step"
        value_of(notebook, f"{RESET}\nout = None")
        assert not notebook.run(text).error
        return list(map(plain["step"], INPUTS))

    return run


def loop(options="", inputs=INPUTS):
    return f"%%remote --map {options}\nout = []\nfor x in {inputs}:\n    out.append(step(x))"


def is_refused(shown):
    return "shared-object" in shown.text["stderr"] + shown.error


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("name", REFUSED | FILLS)
def test_a_loop_is_right_or_refused(notebook, define, holder, name):
    expected = define(holder, program(holder, name, *(REFUSED | FILLS)[name]))
    shown = notebook.run(loop())
    stays_in_workers = holder == "module" or (holder == "class" and name.startswith("_"))
    if name in FILLS and stays_in_workers:
        assert value_of(notebook, "out") == expected, shown
    elif holder == "global" and not is_refused(shown):  # the compiler sees these, and orders or refuses them
        assert "UsageError" in shown.text["stderr"] or value_of(notebook, "out") == expected, shown
    else:
        assert is_refused(shown), shown


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("name", ["warnings", "n_warnings", "cache_misses", "_reference", "_cache", "_ids"])
def test_a_cell_returns_the_state(notebook, define, tmp_path, holder, name):
    (tmp_path / ".met" / "other").mkdir(parents=True)
    expected = define(holder, program(holder, name, *REFUSED[name]))
    assert not notebook.run(f"%%remote\nout = [step(x) for x in {INPUTS[:2]}]").error
    assert value_of(notebook, f"out + [step(x) for x in {INPUTS[2:]}]") == expected


@pytest.mark.parametrize("holder", ["class", "module"])
def test_a_refused_loop_leaves_no_fill_in_the_workers(notebook, define, holder):
    define(holder, program(holder, "_reference", "None", FIRST))
    assert (
        "_reference` with different values" in notebook.run(loop(inputs=list(range(10, 50)))).text["stderr"]
    )
    shown = notebook.run(loop(inputs=[70]))
    assert value_of(notebook, "out") == [0], shown


def test_cached_iterations_must_agree_too(notebook, define, tmp_path):
    (tmp_path / ".met" / "other").mkdir(parents=True)
    text = "reference = None\ndef step(x):\n    global reference\n" + textwrap.indent(FIRST, "    ")
    define("module", re.sub(r"\bS\b", "reference", text))
    for inputs in [10], [12]:  # with the cache, each run has fresh modules
        assert not is_refused(notebook.run(loop("--cache", inputs)))
    assert is_refused(notebook.run(loop("--cache", [10, 12])))


@pytest.mark.parametrize(
    "text",
    [
        "calls = 0\ndef slope():\n    global calls\n    calls += 1\n"
        "def step(x):\n    global calls\n    meet()\n    calls = 0\n    for _ in range(x): slope()\n    return calls",
        "import time\ntable = loaded_at = None\ndef step(x):\n    global table, loaded_at\n    meet()\n"
        "    if table is None:\n        table, loaded_at = [7], time.time_ns()\n    return x * table[0]",
        "import warnings\ntold = set()\ndef step(x):\n    meet()\n"
        "    if x % 2 not in told:\n        told.add(x % 2)\n        warnings.warn('once')\n    return x",
    ],
    ids=["a counter that each call resets", "a time stamp that nothing reads", "a warning that appears once"],
)
@pytest.mark.filterwarnings("ignore:once")
def test_harmless_state_of_a_module_passes(notebook, define, text):
    expected = define("module", text)
    shown = notebook.run(loop())
    assert value_of(notebook, "out") == expected, shown
