"""Cells and loops give the values of plain Python, or an error, where a worker has other state than the notebook."""

from pathlib import Path

import pytest

from tests.support.notebook import RESET, Notebook


def run(notebook: Notebook, cell: str) -> str | None:
    shown = notebook.run(cell)
    assert not shown.error, shown.error
    return shown.value


def error_of(notebook: Notebook, cell: str) -> str:
    """Return the error of a cell. IPython prints a refusal without a traceback."""
    shown = notebook.run(cell)
    return shown.error or shown.text["stderr"].partition("UsageError")[2]


WORDS = "words = set(map(str, range(50)))\n"
SET_HOLDERS = {
    "a variable": (WORDS, "words"),
    "a frozen set": ("words = frozenset(map(str, range(50)))", "words"),
    "a key": (WORDS + "config = {'words': words}", "config['words']"),
    "a long list": (WORDS + "rows = [words, *map(str, range(50_000))]", "rows[0]"),
    "an attribute": (WORDS + "class Box: pass\nbox = Box()\nbox.words = words", "box.words"),
    "a class": (WORDS + "class Box: known = words", "Box.known"),
    "its own members": (
        "class Node: pass\nwords = {Node() for _ in range(50)}\n"
        "for n, node in enumerate(words): node.n, node.others = n, words",
        "words",
    ),
}


@pytest.mark.parametrize("magic", ["%%remote", "%%remote --map"])
@pytest.mark.parametrize("holder", SET_HOLDERS)
def test_a_function_reads_a_set_in_the_order_of_the_notebook(
    notebook: Notebook, magic: str, holder: str
) -> None:
    setup, place = SET_HOLDERS[holder]
    run(notebook, f"{RESET}\n{setup}\ndef listed(k): return [word for word in {place}], {place}")
    assert not error_of(notebook, f"{magic}\nout = [listed(k) for k in (1, 2)]")
    assert run(notebook, "out[1][0] == list(words), type(out[1][1]) is type(words)") == "(True, True)"
    assert holder == "a frozen set" or run(notebook, "out[1][1] is words") == "True"


@pytest.mark.parametrize(
    "call", ["rustray.map(listed, [1])[0]", "rustray.get(rustray.remote(lambda: listed(1)).remote())"]
)
@pytest.mark.parametrize("holder", SET_HOLDERS)
def test_so_does_a_map_or_a_task(notebook: Notebook, call: str, holder: str) -> None:
    setup, place = SET_HOLDERS[holder]
    run(notebook, f"{RESET}\nimport rustray\n{setup}\nlabel = lambda word: getattr(word, 'n', word)")
    run(notebook, f"def listed(k): return [label(word) for word in {place}], {place}")
    run(notebook, f"labels, back = {call}")
    assert run(notebook, "labels == list(map(label, words)), type(back) is type(words)") == "(True, True)"


def test_other_sets_keep_their_type(notebook: Notebook) -> None:
    run(notebook, f"{RESET}\nimport rustray\n{WORDS}config = {{'words': words, 'tags': set('abc')}}")
    run(notebook, "def look(k): return ' '.join(config['words']), type(config['tags']) is set")
    assert run(notebook, "%%remote --map\nout = [look(k) for k in (1, 2)]\nout[0] == look(1)") == "True"
    assert run(notebook, "rustray.map(look, [1])[0] == look(1)") == "True"


@pytest.mark.parametrize("magic", ["%%remote", "%%remote --map"])
def test_a_dict_gets_its_keys_in_the_order_of_a_set(notebook: Notebook, magic: str) -> None:
    run(notebook, f"{RESET}\n{WORDS}def table(k): return {{word: k for word in words}}")
    for value in "table(k)", "{word: abs(k) for word in words}":
        run(notebook, f"{magic}\nout = [{value} for k in (1, 2)]")
        assert run(notebook, "list(out[1]) == list(words)") == "True"
    cell = "%%remote\nwords.add('new')\ntable(1) == {word: 1 for word in words}"
    assert run(notebook, cell) == "True"


@pytest.mark.parametrize(
    ("start", "write", "order"),
    [
        ("{1: {}, 2: {}}", "out[k][word] = abs(k)", "list(out[1])"),
        ("{}", "out[k, n] = str(word); n += 1", "[out[1, n] for n in range(50)]"),
    ],
)
def test_an_inner_loop_writes_its_results_in_the_order_of_a_set(
    notebook: Notebook, start: str, write: str, order: str
) -> None:
    run(notebook, f"{RESET}\n{WORDS}out = {start}")
    run(notebook, f"%%remote --map k\nfor k in 1, 2:\n    n = abs(0)\n    for word in words: {write}")
    assert run(notebook, f"{order} == list(words)") == "True"


def test_yaml_writes_an_ordered_set(notebook: Notebook) -> None:
    pytest.importorskip("yaml")
    run(notebook, f"{RESET}\nimport rustray, yaml\n{WORDS}")
    run(notebook, "def dump(k): return list(words), yaml.safe_dump(words), yaml.dump(words)")
    assert run(notebook, "rustray.map(dump, [1])[0] == dump(1)") == "True"


def test_a_change_of_an_ordered_set_returns_but_its_new_order_is_unknown(notebook: Notebook) -> None:
    run(notebook, f"{RESET}\n{WORDS}held = [words]\ndef listed(): return list(words)")
    before = run(notebook, "listed()")
    assert run(notebook, "%%remote\nout = listed()\nwords.add('new')\nout") == before
    assert run(notebook, "held[0] is words, type(words) is set, len(words)") == "(True, True, 51)"
    assert "sorted(words)" in error_of(notebook, "%%remote\nwords.add('more')\nout = listed()")
    run(notebook, "def note(k): return listed(), words.add(k)")
    assert "has changed `words`" in error_of(notebook, "%%remote --map\nout = [note(k) for k in (1, 2)]")


@pytest.mark.parametrize("members", ["map(str, range(50))", "map(Agent, range(50))"])
def test_the_lines_of_a_cell_read_a_set_in_the_order_of_the_notebook(
    notebook: Notebook, members: str
) -> None:
    run(notebook, f"class Agent:\n    def __init__(self, n): self.n = n\nS = set({members})")
    values = "list(S), next(iter(S)), [(x,) for x in S], [*S], list({x: 1 for x in S}), dict(enumerate(S))"
    assert run(notebook, f"%%remote\nout = {values}\nlen(out)") == "6"
    assert run(notebook, f"out == ({values})") == "True"
    assert "sorted(S)" in error_of(notebook, "%%remote\nS.add(1)\nout = list(S)")
    assert run(notebook, "%%remote\nwhile S: S.remove(next(iter(S)))\nS") == "set()"


def test_a_function_of_the_cell_gets_the_order_of_a_pair(notebook: Notebook) -> None:
    for n in range(8):
        run(notebook, f"pair = {{'a{n}', 'b{n}'}}")
        assert run(notebook, "%%remote\ndef listed(): return list(pair)\nlisted()") == run(
            notebook, "list(pair)"
        )


def test_a_set_with_the_same_order_is_allowed(notebook: Notebook) -> None:
    run(notebook, "pairs = {(1, 2), (3, 4)}\ndef firsts(k): return [k * a for a, _b in pairs]")
    assert run(notebook, "%%remote --map\nout = [firsts(k) for k in (1, 2)]\nout[0] == firsts(1)") == "True"


TABLE = "df = pd.DataFrame({'a': [1, None]}); tables = {'t': df}"
ROWS = "rows = [{'n': n} for n in range(10_000)]; "
RECORDS = "import numpy as np; x = np.zeros(3, [('a', 'f8'), ('b', 'i4')]); "
COUNTER = """
class Run:
    _count, _model, names = 0, None, []
    def __init__(self):
        Run._count += 1
        self.names.append(Run._count)
        if Run._model is None:
            Run._model = __import__("threading").Lock()
def start(): return type(Run()).__name__
"""
CHANGES = {
    "a table": ("", TABLE, "df.dropna(inplace=True)\ndf['b'] = 2", "tables['t'].shape, tables['t'] is df"),
    "in the background": ("-b", TABLE, "df['b'] = 2", "list(tables['t'])"),
    "with the cache": ("--cache", TABLE, "df['c'] = 2", "list(tables['t'])"),
    "with a hit of the cache": ("--cache", TABLE, "df['c'] = 2", "list(tables['t'])"),
    "with -o": ("-o df", TABLE, "df.dropna(inplace=True)", "len(tables['t'])"),
    "a bound method": ("", "log = []; add = log.append", "add(1)", "add(2), log"),
    "a view of a graph": (
        "",
        "G = nx.path_graph(4); ends = G.subgraph([0, 3])",
        "G.add_edge(0, 3)",
        "ends.edges",
    ),
    "a class": ("", COUNTER, "start(), start()", "Run._count, Run.names"),
    "a large list": ("", ROWS, "for row in rows: row['n'] += 1", "rows[5], row is rows[-1]"),
    "a record of a large list": (
        "",
        ROWS + "one = rows[5]",
        "for row in rows: row['n'] += 1",
        "one, one is rows[5]",
    ),
    "a holder of a large list": ("", ROWS + "held = [rows]", "rows.reverse()", "held[0][0]"),
    "a record and its array": ("", RECORDS + "r = x[1]", "r['b'] = 4\nx['a'] += x['b']", "x, r"),
    "a new record": ("", RECORDS, "r = x[1]", "r.__setitem__('b', 4), x"),
    "a record array": (
        "",
        RECORDS + "v = x.view(np.recarray); r = v[1]",
        "r.b = 4\nv.a += x['b']",
        "x, v, r",
    ),
    "a frozen defaultdict": ("", "held = [d := defaultdict(int)]", "d.default_factory = None", "held"),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_cell_changes_the_objects_of_the_notebook(notebook: Notebook, name: str) -> None:
    options, before, cell, shown = CHANGES[name]
    values = []
    for magic in "", f"%%remote {options}\n":
        run(
            notebook,
            f"{RESET}\nimport networkx as nx, pandas as pd\nfrom collections import defaultdict\n{before}",
        )
        run(notebook, magic + cell)
        if "-b" in magic:
            run(notebook, "%rustray get")
        values.append(run(notebook, shown))
    assert values[0] == values[1]


def test_a_holder_of_an_object_that_cannot_change_in_place_gets_an_error(notebook: Notebook) -> None:
    run(notebook, f"{RESET}\nitems = iter([1, 2, 3])\nclass Job: source = items")
    error = error_of(notebook, "%%remote\nfirst = next(items)")
    assert "`items` could not be changed in place, so `Job` did not get the change" in error
    assert run(notebook, "first, list(items)") == "(1, [2, 3])"


def test_writes_to_a_record_and_to_a_field_without_their_array_are_an_error(notebook: Notebook) -> None:
    run(notebook, f"{RESET}\n{RECORDS}a, r = x['a'], x[1]")
    assert "another view of that memory" in error_of(notebook, "%%remote\na += 1\nr['b'] = 4")


def test_a_second_background_cell_never_overwrites_the_object_of_the_first(notebook: Notebook) -> None:
    run(notebook, f"{RESET}\nmodel = {{'fits': []}}\nheld = [model]")
    for name in "one", "two":
        run(notebook, f"%%remote -b --name {name}\nmodel['fits'].append({name!r})")
    run(notebook, "%rustray get one\nfirst = model")
    run(notebook, "%rustray get two")
    run(notebook, "%rustray get model")
    assert run(notebook, "first['fits'], held[0] is first, model['fits']") == "(['one'], True, ['two'])"


TOOLS = """
import functools, itertools, threading, types
import numpy as np
failed, calls, histogram, ids, _ids = [], 0, np.zeros(2), itertools.count(), {}
squares, _models, _model, scale, buffer, loads = {}, {}, None, 1, np.zeros(2), 0
def fail(x): failed.append(x)
def count(x):
    global calls
    calls = calls + 1
def tally(x): histogram[x % 2] += 1
def number(x): return next(ids)
class Agent:
    _made = 0
    def __init__(self, x): Agent._made += 1
def encode(x): return _ids.setdefault(str(x), len(_ids))
def square(x):
    if x not in squares: squares[x] = x * x
    return squares[x]
def load(x): return _models.setdefault(x % 2, threading.Lock()).locked()
def predict(x):
    global _model, loads
    if _model is None:
        _model = threading.Lock()
        loads += 1
    return x
def configure(x):
    global scale
    scale = x * 2
    buffer[:] = scale
    return float(buffer.sum())
out, slots, best, pair, _results, groups = np.zeros(12), [None] * 12, -1.0, None, {}, {}
found, last, cache_dir, _FACTORIALS, OPTIONS, answer = None, None, "a", [1], {"rate": 0}, 0
grid = np.zeros(12)
STATE = {"rate": 0, "log": [], "model": None}
def store(x): out[x] = x + 1
def mark(x): np.add.at(grid, x, 1)
def counter(n=0):
    def tick(x):
        nonlocal n
        n += 1
    return tick
def counted(function):
    @functools.wraps(function)
    def wrapper(x):
        wrapper.calls += 1
        return function(x)
    wrapper.calls = 0
    return wrapper
def memoized(function):
    known = {}
    @functools.wraps(function)
    def wrapper(x):
        if x not in known: known[x] = function(x)
        return known[x]
    return wrapper
@memoized
def half(x): return x / 2
tick, table, options = counter(), dict.fromkeys(range(12)), types.SimpleNamespace(rate=0)
def enter(x): table[x] = len(table) + x
def describe(x):
    options.rate = x
    return repr(options)
def cube(x, known={}): return known.setdefault(x, x**3)
def put(x): slots[x] = x
def improve(x):
    global best
    if x > best: best = float(x)
def rank(x):
    global pair
    if pair is None or x > pair[0]: pair = x, np.ones(2)
def keep(x): _results[x] = np.ones(x)
def group(x):
    if x % 2 not in groups: groups[x % 2] = []
    groups[x % 2].append(x)
def search(x):
    global found
    if x > 3: found = x
def result(): return found
def remember(x):
    global last
    last = x
def use(x):
    global cache_dir
    cache_dir = str(x)
def log(x): STATE["log"].append(x)
def tune(x):
    if STATE["model"] is None: STATE["model"] = threading.Lock()
    STATE["rate"] = x
    return STATE["rate"]
def factorial(n):
    while len(_FACTORIALS) <= n: _FACTORIALS.append(_FACTORIALS[-1] * len(_FACTORIALS))
    return _FACTORIALS[n]
def option(x, name="rate"):
    OPTIONS[name] = x
    return dict(**OPTIONS)
def solve(x):
    global answer
    answer = 2 * x
"""


@pytest.fixture(scope="module")
def tools(notebook: Notebook, tmp_path_factory: pytest.TempPathFactory) -> None:
    folder = tmp_path_factory.mktemp("modules")
    (folder / "collecting.py").write_text(TOOLS)
    run(notebook, f"import sys\nsys.path.append({str(folder)!r})")


@pytest.mark.usefixtures("tools")
@pytest.mark.parametrize(
    ("before", "function", "place"),
    [
        ("", "fail", "failed"),
        ("", "count", "calls"),
        ("", "tally", "histogram"),
        ("", "number", "ids"),
        ("", "Agent", "Agent._made"),
        ("", "encode", "_ids"),
        ("__import__('collecting').failed = []", "fail", "failed"),
        ("", "store", "out"),
        ("", "mark", "grid"),
        ("", "enter", "table"),
        ("", "put", "slots"),
        ("", "improve", "best"),
        ("", "rank", "pair"),
        ("", "keep", "_results"),
        ("", "group", "groups"),
        ("", "search", "found"),
        ("", "remember", "last"),
        ("", "log", "STATE['log']"),
        ("import collecting\ndef solve(x): collecting.buffer[x % 2] = x + 1", "solve", "buffer"),
    ],
)
def test_a_loop_must_not_collect_in_a_module(
    notebook: Notebook, before: str, function: str, place: str
) -> None:
    run(notebook, f"{RESET}\nfrom collecting import {function}\n{before}")
    loop = f"\nout = [{function}(x) for x in range(12)]"
    error = error_of(notebook, "%%remote --map" + loop)
    assert f"`collecting.{place}`" in error and "--private collecting" in error
    assert not error_of(notebook, "%%remote --map --private collecting" + loop)


@pytest.mark.usefixtures("tools")
def test_a_loop_must_not_count_in_a_closure_of_a_module(notebook: Notebook) -> None:
    run(notebook, f"{RESET}\nimport collecting\nfrom collecting import tick")
    loop = "\nout = [{}(x) for x in range(12)]"
    assert "--private tick" in error_of(notebook, "%%remote --map" + loop.format("tick"))
    error = error_of(notebook, "%%remote --map" + loop.format("collecting.tick"))
    assert "`collecting.tick.<n>.cell_contents`" in error and "--private collecting" in error
    assert not error_of(notebook, "%%remote --map --private collecting" + loop.format("collecting.tick"))


@pytest.mark.usefixtures("tools")
def test_a_loop_must_not_count_in_a_wrapper_with_the_name_of_its_function(notebook: Notebook) -> None:
    run(notebook, f"{RESET}\nimport collecting\nsquare = collecting.counted(collecting.square)")
    assert "--private square" in error_of(notebook, "%%remote --map\nout = [square(x) for x in range(12)]")


@pytest.mark.usefixtures("tools")
@pytest.mark.parametrize(
    "function",
    ["square", "load", "predict", "configure", "tune", "factorial", "option", "describe", "cube", "half"],
)
def test_a_module_may_have_memos_models_and_settings(notebook: Notebook, function: str) -> None:
    run(notebook, f"{RESET}\nfrom collecting import {function}")
    values = f"[{function}(x) for x in range(12)]"
    assert run(notebook, f"%%remote --map\nout = {values}\nout") == run(notebook, values)


@pytest.mark.usefixtures("tools")
def test_the_body_may_read_what_a_function_has_left_in_its_module(notebook: Notebook) -> None:
    run(notebook, f"{RESET}\nimport collecting\nout = []")
    loop = "for x in range(3):\n    collecting.solve(x)\n    out.append(collecting.answer)"
    assert run(notebook, f"%%remote --map\n{loop}\nout") == "[0, 2, 4]"


def test_the_changes_of_a_module_return_from_a_cell_that_loads_a_model(
    notebook: Notebook, tmp_path: Path
) -> None:
    run(notebook, f"{RESET}\nimport sys\nsys.path.append({str(tmp_path)!r})")
    calls = "predict, load, store, mark, put, improve, rank, keep, group, search, use, square, factorial, log, tune"
    cell = f"for x in range(6):\n    for name in {calls.split(', ')}: getattr(lab, name)(x)"
    shown = "out, grid, slots, best, pair, _results, groups, found, cache_dir, "
    shown += "squares, _FACTORIALS, STATE['log'], STATE['rate']"
    values = []
    for module, magic in ("plain_lab", ""), ("remote_lab", "%%remote\n"):
        (tmp_path / f"{module}.py").write_text(TOOLS)
        run(notebook, f"__import__('importlib').invalidate_caches()\nimport {module} as lab")
        run(notebook, magic + cell)
        values.append(run(notebook, f"eval({shown!r}, vars(lab))"))
    assert values[0] == values[1]
    assert run(notebook, "lab._model, lab._models") == "(None, {})"


@pytest.mark.parametrize(
    "seeds", [range(15), pytest.param(range(15, 300), marks=[pytest.mark.slow, pytest.mark.random])]
)
@pytest.mark.timeout(600)
def test_random_programs_with_holders(notebook: Notebook, seeds: range, tmp_path: Path) -> None:
    run(notebook, f"{RESET}\nimport pathlib\nfrom tests.support.random_holders import compare")
    for first in seeds[::15]:
        run(
            notebook,
            f"counts = compare(get_ipython(), pathlib.Path({str(tmp_path)!r}), range({first}, {first + 15}))",
        )
        assert run(notebook, "counts['wrong'], counts['equal'] > 10") == "([], True)"


MESH = """
import functools
class Mesh:
    def __init__(self): self.width, self._area = 1, 1
    def __getstate__(self): return vars(self) | {"_area": None}
    def area(self):
        self._area = self._area or self.width**2
        return self._area
    @functools.cache
    def border(self): return 4 * self.width
    def _clear(self):
        self._area = None
        self.border.cache_clear()
    def scale(self):
        self.width *= 2
        self._clear()
meshes = [Mesh(), Mesh()]
meshes[0].border()
"""
LOOPS = {
    "a cleared cache": (MESH, "for mesh in meshes: mesh.scale()", "meshes[0].area(), meshes[0].border()"),
    "a frozen defaultdict": (
        "def freeze(table): table.default_factory = None\ntables = [defaultdict(int)]",
        "for table in tables: freeze(table)",
        "tables",
    ),
    "a view": (
        "data = np.arange(12.0).reshape(3, 4)[:, 1:]\ndef window(k): return data[k, 1:], data.ravel()",
        "out = [window(k) for k in (0, 2)]",
        "out[1][0].fill(0), out[0][1].fill(-1), data",
    ),
    "a record": (
        RECORDS + "pick = lambda k: x[k]",
        "out = [pick(k) for k in (0, 2)]",
        "out[1].__setitem__('b', 4), x",
    ),
    "a NaN": (
        "gap = float('nan')\ndef label(x): return gap if x % 2 else x",
        "out = [label(x) for x in range(6)]",
        "len(set(out)), out[1] is gap",
    ),
}


@pytest.mark.parametrize("name", LOOPS)
def test_a_loop_leaves_the_objects_of_a_plain_loop(notebook: Notebook, name: str) -> None:
    before, loop, shown = LOOPS[name]
    values = []
    for magic in "", "%%remote --map\n":
        run(notebook, f"{RESET}\nimport numpy as np\nfrom collections import defaultdict\n{before}")
        assert not error_of(notebook, magic + loop)
        values.append(run(notebook, shown))
    assert values[0] == values[1]


def test_a_task_sees_that_a_defaultdict_of_a_module_is_frozen(notebook: Notebook, tmp_path: Path) -> None:
    (tmp_path / "vocabulary.py").write_text("import collections\nIDS = collections.defaultdict(int)")
    run(notebook, f"import sys\nsys.path.append({str(tmp_path)!r})\nimport vocabulary")
    run(notebook, "vocabulary.IDS.default_factory = None")
    assert "KeyError" in notebook.run("%%remote\nvocabulary.IDS['new']").kind
