"""An edit that can change a result changes the key. Other edits, and a new process, do not."""

from __future__ import annotations

import decimal
import importlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from rustray.cache import Uncacheable, modules, paths
from rustray.cache.fingerprints import Fingerprint
from rustray.cache.results import Result
from rustray.model.options import TaskOptions
from rustray.serialization import serialize
from tests.unit.cache.programs import describe, key_of, rich, run, write

OPTIONS = TaskOptions()
F = "def f(x): return x\n"

# «old|new» marks the edit. Each row has the part that the cache must name, the program, and its files.
EDITS: dict[str, tuple[str, str, dict[str, str]]] = {}


def edit(name: str, part: str, program: str, **files: str) -> None:
    EDITS[name] = (
        part,
        program,
        {re.sub("_(?=[a-z]+$)", ".", key).replace("_IN_", "/"): files[key] for key in files},
    )


edit("operator", "`f`", "def f(x): return x «+|-» 1")
edit("constant", "`f`", "def f(x): return «1|2»")
edit("type of a constant", "`f`", "def f(x): return «1|1.0»")
edit("attribute", "`f`", "def f(x): return x.«real|imag»")
edit("keyword", "`f`", "def f(x): return dict(«a|b»=x)")
edit("indentation", "`f`", "def f(x):\n if x:\n  x += 1\n«| » x += 2\n return x")
edit("extent of try", "`f`", "def f(x):\n« x()\n try:| try:\n  x()»\n  x.a\n except OSError: pass")
edit("order of parameters", "`f`", "def f(«a, b|b, a»): return a - b")
edit("default", "`f`", "def f(x, n=«1|2»): return n")
edit("keyword default", "`f`", "def f(x, *, n=[«1|2»]): return n")
edit("inner function", "`f`", "def f(x): return [(lambda: «1|2»)() for _ in x]")
edit("annotation", "`f`", "def f(x: «int|float»): return x")
edit("attribute of the function", "`f`", "def f(x): return f.n\nf.n = «1|2»")
edit("helper", "`load`", "def load(): return «1|2»\ndef f(x): return load()")
edit("helper of a helper", "`a`", "a = lambda: 0\ndef a(): return «1|2»\nb = lambda: a()\nf = lambda x: b()")
edit("swapped helpers", "`a`", "a, b = «min, max|max, min»\ndef f(x): return a(x) - b(x)")
edit("variable", "`n`", "n = «1|2»\ndef f(x): return n")
edit("variable in a query", "`n`", "n = «1|2»\ndef f(x): return x.query('a > @n')")
edit("entry of a large dict", "`d`", "d = dict.fromkeys(range(99), 0)\nd[50] = «1|2»\ndef f(x): return d")
edit("order of a dict", "`d`", "d = «{1: 0, 2: 0}|{2: 0, 1: 0}»\ndef f(x): return list(d)")
edit("shared list", "`d`", "d = «[[]] * 2|[[], []]»\ndef f(x): return d")
edit("marker", "`b`", "a = object(); b = «a|object()»\ndef f(x): return a is b")
edit("closure", "`f`", "def make(n):\n def f(x): return n\n return f\nf = make(«1|2»)")
edit("partial", "`f`", "import functools\nf = functools.partial(pow, exp=«1|2»)")
edit("callable object", "`f`", "class A:\n def __call__(s, x): return s.n\nf = A(); f.n = «1|2»")
edit("bound method", "`A.m`", "class A:\n def m(s, x): return «1|2»\nf = A().m")
edit(
    "remote function",
    "`g`",
    "import rustray\n@rustray.remote\ndef g(): return «1|2»\nf = lambda x: g.remote()",
)
edit(
    "method of a base", "`A.m`", "class A:\n def m(s): return «1|2»\nclass B(A): pass\nf = lambda x: B().m()"
)
edit("class attribute", "`A`", "class A: n = «1|2»\nf = lambda x: A.n")
edit("property", "`A.n`", "class A:\n @property\n def n(s): return «1|2»\nf = lambda x: A().n")
edit("slot", "`a`", "class A: __slots__ = 'n',\na = A(); a.n = «1|2»\nf = lambda x: a.n")
edit("enum", "`E`", "import enum\nclass E(enum.Enum): A = «1|2»\nf = lambda x: E.A.value")
edit("dataclass", "`A`", "import dataclasses as d\n@d.dataclass\nclass A: n: int = «1|2»\nf = lambda x: A()")
edit("lru_cache", "`g`", "import functools\n@functools.cache\ndef g(): return «1|2»\nf = lambda x: g()")
edit(
    "library's decorator",
    "`g`",
    "import contextlib as c\n@c.contextmanager\ndef g(): yield «1|2»\nf = lambda x: g()",
)
edit("dispatch", "`abs`", "import functools\nf = functools.singledispatch(abs)\nf.register(int, «min|max»)")
edit(
    "generator's state", "`r`", "import random\nr = random.Random(0)\n«|r.random()»\nf = lambda x: r.random()"
)
edit("array", "`a`", "import numpy\na = numpy.zeros(9999); a[5000] = «1|2»\nf = lambda x: a")
edit("shape", "`a`", "import numpy\na = numpy.zeros((«2, 3|3, 2»))\nf = lambda x: a")
edit(
    "environment",
    "the environment variable MODE",
    "import os\nos.environ['MODE'] = '«a|b»'\nf = lambda x: os.getenv('MODE')",
)
edit("setting", "a setting of a library", "import decimal\ndecimal.getcontext().prec = «5|6»\n" + F)
edit("runtime_env", "the runtime_env", "options = {'runtime_env': {'env_vars': {'A': '«1|2»'}}}\n" + F)
edit("gpu", "the option num_gpus", "options = {'num_gpus': «0|1»}\n" + F)
edit("working directory", "the working directory", "import os\nos.chdir('«.|..»')\n" + F)
edit("module's function", "`load`", "import m\nf = lambda x: m.load()", m_py="def load(): return «1|2»")
edit("module's constant", "`N`", "from m import f", m_py="N = «1|2»\ndef f(x): return N")
edit(
    "module's cached function",
    "`f`",
    "from m import f",
    m_py="import functools\n@functools.cache\ndef f(x): return «1|2»",
)
edit(
    "module's variable, set later", "`N`", "import m\nm.N = «1|2»\nf = lambda x: getattr(m, x)", m_py="N = 0"
)
edit("overridden constant", "the module m", "import m\nm.N = 5\nf = lambda x: m.N", m_py="N = «1|2»")
edit("module's data", "`N`", "import m\nf = lambda x: m.N", m_py="N = open('n.txt').read()", n_txt="«1|2»")
edit("import in the function", "the module m", "def f(x):\n import m\n return m.N", m_py="N = «1|2»")
edit(
    "import of an import",
    "the module p.b",
    "def f(x):\n from p.a import N",
    p_IN___init___py="",
    p_IN_a_py="from .b import N",
    p_IN_b_py="N = «1|2»",
)
edit("file in a variable", "the path n.txt", "p = {'a': ['n.txt']}\nf = lambda x: p", n_txt="«1|2»")
edit("file in the code", "the path n.txt", "f = lambda x: open('n.txt').read()", n_txt="«1|2»")
edit("folder in the code", "the path d/", "f = lambda x: open(f'd/{x}').read()", d_IN_n_txt="«1|2»")
edit("pattern", "the path d/*.txt", "import glob\nf = lambda x: glob.glob('d/*.txt')", d_IN_n_txt="«1|2»")
edit("file among many texts", "the path n", "p = [*map(str, range(1100)), 'n']\nf = lambda x: p", n="«1|2»")
edit(
    "environment by key",
    "the environment variable MODE",
    "import os\nos.environ['MODE'] = '«a|b»'\nf = lambda x: os.environ['MODE']",
)
edit("file as a key", "the path n.txt", "f = lambda x: {'n.txt': 1, 'm.txt': x}", n_txt="«1|2»")
for built in (
    "f'd/run{x}.txt'",
    "'d/run' + str(x) + '.txt'",
    "'d/run{}.txt'.format(x)",
    "'d/%s.txt' % x",
    "'d/run?.txt'",
    "'d/run[0-9].txt'",
):
    edit(built, "the path d/run1.txt", f"f = lambda x: {built}", d_IN_run1_txt="«1|2»")
for built in ("f'run{x:d}.txt'", "'run{}.txt'.format(x)", "'run*'"):
    edit(built, "the path run1.txt", f"f = lambda x: {built}", run1_txt="«1|2»")
edit("numbered folder", "the path d_1", "f = lambda x: f'd_{x}/n.txt'", d_1_IN_n_txt="«1|2»")
edit(
    "stem in a variable",
    "the path n.txt",
    "A = 'n'\ng = lambda s: s + '.txt'\nf = lambda x: g(A)",
    n_txt="«1|2»",
)
edit("stem as input", "", "f = lambda x: f'{x}.txt'\nx = 'n'", n_txt="«1|2»")
edit("stem of a path as input", "", F + "x = 'd/n'", d_IN_n_txt="«1|2»")
edit(
    "file beside the input",
    "",
    "import pathlib\nf = lambda x: x.with_suffix('.hdr')\nx = pathlib.Path('n.img')",
    n_img="",
    n_hdr="«1|2»",
)
edit(
    "file beside a module",
    "the path p/n.txt",
    "from p.m import f",
    p_IN_m_py="from pathlib import Path\nf = lambda x: Path(__file__).parent / 'n.txt'",
    p_IN_n_txt="«1|2»",
)
edit(
    "parent folder",
    "the path ../n.txt",
    "import os\nf = lambda x: os.path.join('..', 'n.txt')",
    **{"../n_txt": "«1|2»"},
)
edit(
    "home",
    "the path h/n.txt",
    "from pathlib import Path\nf = lambda x: Path.home() / 'n.txt'",
    h_IN_n_txt="«1|2»",
)
edit("log of SQLite", "", F + "x = 'n.db'", n_db="", **{"n.db-wal": "«1|2»"})
edit("record array", "", F + "import numpy\nx = numpy.rec.array([('n.txt', 1)])", n_txt="«1|2»")
edit("record", "", F + "import numpy\nx = numpy.array([('n.txt', 1)], 'U9,i4')[0]", n_txt="«1|2»")
edit("input", "", F + "x = «1|2»")
edit("type of the input", "", F + "x = «1|True»")
edit("nesting of the input", "", F + "x = «[[1], 2]|[[1, 2]]»")
edit("class of the input", "", F + "class A:\n def m(s): return «1|2»\nx = A()")
edit("function as input", "", F + "n = «1|2»\nx = lambda: n")
edit("marker as input", "", "a, b = object(), object()\nf = lambda x: x is a or x is not b\nx = «a|b»")
edit("input file", "", F + "x = 'n.txt'", n_txt="«1|2»")
edit("input path", "", F + "import pathlib\nx = {'file': pathlib.Path('n.txt')}", n_txt="«1|2»")
edit("input folder", "", F + "x = 'd'", d_IN_e_IN_n_txt="«1|2»")
edit("text of NumPy", "", F + "import numpy\nx = numpy.array(['n.txt'])[0]", n_txt="«1|2»")
edit("array of texts", "", F + "import numpy\nx = numpy.array(['n.txt'])", n_txt="«1|2»")
edit("column of texts", "", F + "import pandas\nx = pandas.DataFrame({'a': ['n.txt']})", n_txt="«1|2»")
edit("cell of a table", "", F + "import pandas\nx = pandas.DataFrame({'a': [«1|2»], 'b': ['u']})")


def version(text: str, which: int) -> str:
    return re.sub("«(.*?)\\|(.*?)»", lambda match: match[which], text, flags=re.DOTALL)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.slow] * ("pandas" in EDITS[name][1])) for name in EDITS]
)
def test_an_edit_gives_no_stale_hit(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    part, program, files = EDITS[name]
    monkeypatch.setenv("MODE", "")
    monkeypatch.setenv("HOME", os.path.abspath("h"))
    monkeypatch.setattr(modules, "STARTED", float("inf"))  # each version stands for a new process
    with decimal.localcontext():
        write({path: version(text, 1) for path, text in files.items()})
        fingerprint, key = describe(version(program, 1))
        write({})
        assert describe("# a comment\n\n" + version(program, 1))[1].digest == key.digest
        if part:
            assert fingerprint.cache.save([(key, Result(serialize(0), 1.0))]) == []
        write({path: version(text, 2) for path, text in files.items()})
        edited, other = describe(version(program, 2))
    assert other.digest != key.digest
    if part:
        assert f"{part} has changed" in edited.cache.changes()
    else:
        assert edited.cache.digest == fingerprint.cache.digest


def install(name: str, release: str, requires: str = "") -> None:
    for old in Path("site").glob(f"{name}-*"):
        old.rename(f"site/{name}-{release}.dist-info")
    metadata = f"Name: {name}\nVersion: {release}\n" + (requires and f"Requires-Dist: {requires}\n")
    folder = f"site/{name}-{release}.dist-info"
    write({f"site/{name}.py": "", f"{folder}/METADATA": metadata, f"{folder}/RECORD": f"{name}.py,,"})
    os.utime("site", (int(release), int(release)))


@pytest.mark.parametrize("program", ["import solver\nf = lambda x: solver", "def f(x):\n import solver"])
def test_versions_of_used_packages_and_of_their_requirements(
    program: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(Path("site").absolute())
    install("algebra", "1")
    install("solver", "2", "algebra>=1")
    parts = describe(program)[0].cache.parts
    for name, release, expected in (
        ("unused", "3", []),
        ("algebra", "4", ["algebra"]),
        ("solver", "5", ["solver"]),
    ):
        install(name, release, "algebra>=1")
        before, parts = parts, describe(program)[0].cache.parts
        assert [part for part in parts if parts[part] != before[part]] == [
            f"the version of {e}" for e in expected
        ]


def test_an_own_part_of_an_installed_namespace_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(Path("site").absolute())
    monkeypatch.setattr(modules, "STARTED", float("inf"))
    install("core", "1")
    write({"site/lab/core.py": "", "site/core-1.dist-info/RECORD": "lab/core.py,,"})
    digests = set()
    for number in (1, 2):
        write({"lab/tools.py": f"N = {number}"})
        digests.add(describe("def f(x):\n import lab.tools")[1].digest)
    assert len(digests) == 2


def test_only_the_edited_part_is_named() -> None:
    program = "def load(): return «1|2»\ndef clean(): return load()\ndef f(x): return clean()"
    fingerprint, key = describe(version(program, 1))
    assert fingerprint.cache.changes() == []
    fingerprint.cache.save([(key, Result(serialize(0), 1.0))])
    assert describe(version(program, 2))[0].cache.changes() == ["`load` has changed"]
    assert describe(version(program, 1))[0].cache.changes() == []


def test_comments_and_other_variables_change_nothing() -> None:
    assert describe(rich(False))[1].digest == describe("unused = 1\n" + rich(True))[1].digest


def test_comments_in_a_module_change_nothing() -> None:
    digests = set()
    for moved in (False, True):
        write({"m.py": rich(moved)})
        digests.add(describe("from m import f, x")[1].digest)
    assert len(digests) == 1


def test_keys_and_columns_are_not_folders() -> None:
    program = "d = {'data': 1}\nf = lambda x: (x['data'], dict(data=d), x.split('/'), x.split('.'))"
    before = describe(program)[1].digest
    write({"data/new.txt": ""})
    assert describe(program)[1].digest == before


def test_files_that_the_code_cannot_build_change_nothing() -> None:
    write({"d/run1.csv": ""})
    program = "f = lambda x: (open(f'{x}.csv', 'r'), f'fit_{x}', 'table')\nx = 'd/run1'"
    before = describe(program)[1].digest
    write(dict.fromkeys(["d/run10.csv", "d/run2.csv", "results.csv", "table.png", "fit_all.ipynb"], ""))
    assert describe(program)[1].digest == before


@pytest.mark.slow
@pytest.mark.parametrize("value", ["DataFrame({'a': ['n.txt'], 'b': [1]})", "Series(['n.txt'])"])
def test_paths_in_polars(value: str) -> None:
    pytest.importorskip("polars")
    digests = set()
    for text in "12":
        write({"n.txt": text})
        digests.add(describe(F + f"import polars\nx = polars.{value}")[1].digest)
    assert len(digests) == 2


@pytest.mark.slow
def test_dates_in_a_table_count_but_a_look_at_them_does_not() -> None:
    def digest(dates: str, look: str = "") -> bytes:
        return describe(F + f"import pandas as p\nx = p.DataFrame({{'a': 1, 'b': p.{dates}}})\n{look}")[
            1
        ].digest

    assert digest("to_datetime(['2020'])") == digest("to_datetime(['2020'])", "x.loc[0], x.values")
    others = ("(['2020'])", "(['2021'])", "(['2020'], utc=True)", "(['2020'], utc=True).tz_convert('CET')")
    assert len({digest("to_datetime" + dates) for dates in others}) == len(others)


def test_a_link_to_another_file_with_the_same_size_and_times(monkeypatch: pytest.MonkeyPatch) -> None:
    write({"a": "1", "b": "2"})
    stat, times = os.stat, {"st_mtime_ns": 1, "st_ctime_ns": 1}
    stamps = set()
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", lambda path: os.stat_result(stat(path), times))
        for target in "ab":
            os.symlink(target, "latest")
            stamps.add(paths.Paths().stamp("latest"))
            os.remove("latest")
    assert len(stamps) == 2


def test_a_new_input_file_leaves_the_keys_of_the_others() -> None:
    write({"data/a.txt": ""})
    program = F + "import pathlib\nx = pathlib.Path('data/a.txt')"
    before = describe(program)[1].digest
    write({"data/b.txt": ""})
    assert describe(program)[1].digest == before


LIBRARIES = """
import numpy as np, pandas as pd, scipy.special
from numpy.random import normal
table = pd.DataFrame({"a": [1.5, 2], "b": ["u", None], "c": pd.to_datetime(["2020", "2021"])})
x = [x, table, table.groupby("b").get_group("u"), np.random.default_rng(1), np.eye(3)[::2], normal, np.sin]
x += [scipy.special.erf, np.vectorize(lambda a: a)]
"""
NUMBA = "import numba\nx = numba.njit(lambda a: a + 1)"


@pytest.mark.parametrize(
    ("package", "more"),
    [
        ("os", ""),
        *(
            pytest.param(*row, marks=pytest.mark.slow, id=row[0])
            for row in (("scipy", LIBRARIES), ("numba", NUMBA))
        ),
    ],
)
def test_another_process_has_the_same_key(package: str, more: str) -> None:
    pytest.importorskip(package)
    root = str(Path(__file__).parents[3])
    program = (
        f"from tests.unit.cache.programs import *; print(describe(rich(True) + {more!r})[1].digest.hex())"
    )
    variables = {**os.environ, "PYTHONHASHSEED": "7", "PYTHONPATH": root}
    printed = subprocess.check_output([sys.executable, "-c", program], env=variables, text=True)
    assert printed.strip() == describe(rich(False) + more)[1].digest.hex()


def test_cells() -> None:
    def digest(source: str, n: int = 1) -> bytes:
        return Fingerprint("fits", source, OPTIONS, {"`n`": n}).cache.digest

    assert digest("y = x * n\ny") == digest("# scale\n\ny = x*n  # here\n\ny\n")
    edits = [
        digest("x * n"),
        digest("x * n", 2),
        digest("x + n"),
        digest("x * n;"),
        digest("x\n1"),
        digest("x\n2"),
    ]
    assert len(set(edits)) == len(edits)


def test_equal_inputs_have_their_own_results_in_any_order() -> None:
    def keys(*batches: list[int], by_position: bool = False) -> list[bytes]:
        fingerprint = Fingerprint("f", abs, OPTIONS, by_position=by_position)
        return [key_of(fingerprint, value).digest for batch in batches for value in batch]

    first, again, other = keys([1], [1, 2])
    assert first != again
    assert keys([2, 1, 1]) == [other, first, again]
    assert not set(keys([1, 2], by_position=True)) & set(keys([2, 1], by_position=True))


@pytest.mark.parametrize(("value", "name"), [("random.Random(1)", "`r`"), ("random.random", "")])
def test_a_random_generator_ties_keys_to_positions(value: str, name: str) -> None:
    function = run(f"import random\nr = {value}\nf = lambda x: r")["f"]
    first, second = Fingerprint("f", function, OPTIONS), Fingerprint("f", function, OPTIONS)
    key_of(second, 0)
    assert first.generator == name
    assert (key_of(first, 1) == key_of(second, 1)) == (not name)


@pytest.mark.parametrize(
    ("program", "reason"),
    [
        ("g = (n for n in [1])\nf = lambda x: next(g)", "`g` cannot be hashed"),
        (F + "x = iter(n for n in [1])", "the input cannot be hashed"),
        (F + "x = '/dev/urandom'", "is a device"),
        (F + "import numpy\nx = numpy.memmap('m', 'f8', 'w+', shape=3)", "writable memory map"),
    ],
)
def test_values_without_a_stable_hash(program: str, reason: str) -> None:
    with pytest.raises(Uncacheable, match=reason):
        describe(program)


@pytest.mark.parametrize(
    ("seen", "text"), [(True, "N = 2\ndef f(x): return N"), (False, "N = 1\ndef f(x): return -N")]
)
def test_a_module_that_was_edited_but_not_reloaded(seen: bool, text: str) -> None:
    write({"m.py": "N = 1\ndef f(x): return N"})
    module = importlib.import_module("m")
    if seen:
        describe("from m import f")
    Path("m.py").write_text(text)
    with pytest.raises(Uncacheable, match=r"m.py was edited after its import. Call importlib.reload\(m\)"):
        describe("from m import f")
    importlib.reload(module)
    describe("from m import f")


def test_an_edited_module_that_only_workers_have_imported() -> None:
    write({"m.py": ""})
    with pytest.raises(Uncacheable, match="only tasks import it"):
        describe("def f(x):\n import m")


def test_a_key_waits_until_the_clock_of_a_new_file_has_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    write({"n.txt": ""})
    waits: list[float] = []
    monkeypatch.setattr(paths.time, "time", lambda: os.stat("n.txt").st_ctime)
    monkeypatch.setattr(paths.time, "sleep", waits.append)
    describe(F + "x = 'n.txt'")
    assert len(waits) == 1 and waits[0] > 0.01


def test_a_replaced_file_with_the_same_size_and_time() -> None:
    write({"n.txt": "1"})
    status, before = os.stat("n.txt"), describe(F + "x = 'n.txt'")[1]
    write({"n.txt": "2"})
    os.utime("n.txt", ns=(status.st_atime_ns, status.st_mtime_ns))
    assert describe(F + "x = 'n.txt'")[1].digest != before.digest
