"""The numbered rules of `rustray._fingerprints`. In the programs, «old|new» marks an edit."""

import decimal
import random
from collections.abc import Iterator
from typing import Any

import pathspec
import pytest

from rustray._base.model.options import TaskOptions
from rustray._fingerprints.files.observer import FileReport, ImportedFiles
from rustray._fingerprints.files.run_files import RunFiles, look_now, present_state
from rustray._fingerprints.files.stamps import UNKNOWN, Paths, Use
from rustray._fingerprints.files.verdicts import SAME, Evidence, Judge, State
from rustray._fingerprints.values.comparison import Ignore, differences, fewest_names
from rustray._fingerprints.values.fingerprints import Fingerprint, Subject
from rustray._fingerprints.values.ignoring import changes_to_itself, check_names
from rustray.errors import OptionError
from tests.unit.fingerprints.programs import describe, version, write

IMPORTS = "import argparse, collections, dataclasses, decimal, functools, os, random, numpy\n"
LAB = """
import config
RATE = 1
_table = None

class Table:
    size = 3

def lookup(x):
    global _table
    if _table is None:
        _table = Table()
    return _table.size * RATE * config.SCALE
"""
READS_ARGS = "\ndef f(x): return args"
READS_BOTH = "\ndef f(x): return a, b"
USES_LAB = "\ndef f(x): return lab.lookup(x)"


@pytest.fixture(autouse=True)
def settings(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("API_KEY", "")
    with decimal.localcontext():
        yield


def fingerprint(program: str, which: int = 1, ignore: object = None, lab: str = LAB) -> Fingerprint:
    if "lab" in program:  # each local import compares all modules of the tests, which is slow
        write({"lab.py": version(lab, which), "config.py": "SCALE = 1"})
        program = f"import lab\n{program}"
    return describe(IMPORTS + version(program, which), ignore)[0]


def test_resume_leaves_out_the_code() -> None:
    # The new variable is hashed first, and has the same dtype object.
    program = "a = numpy.ones(2); b = numpy.ones(3)\ndef f(x): return «b|a, b»"
    before, now = fingerprint(program, 1), fingerprint(program, 2)
    assert before.digest != now.digest
    assert now.compare(before.variables) is SAME


def test_display_options_count_only_for_the_cache() -> None:
    pandas = pytest.importorskip("pandas")
    before = fingerprint("f = abs")
    with pandas.option_context("display.max_colwidth", 200):
        now = fingerprint("f = abs")
    assert differences(before.parts, now.parts) == ["the setting `pandas.display.max_colwidth` has changed"]
    assert now.compare(before.variables) is SAME


@pytest.mark.parametrize(
    ("name", "program"),
    [
        ("args", "args = «1|2»" + READS_ARGS),
        ("args.resume", "args = argparse.Namespace(rate=2, resume=«False|True»)" + READS_ARGS),
        ("args.resume", "args = argparse.Namespace(«|resume=True, »rate=2)" + READS_ARGS),
        ("args.log-level", "args = {'log-level': «1|2», 'rate': 2}" + READS_ARGS),
        ("args.n", "args = collections.OrderedDict(n=«1|2»)" + READS_ARGS),
        ("args.n", "args = collections.namedtuple('Args', 'n m')(«1|2», 3)" + READS_ARGS),
        ("args.n", "@dataclasses.dataclass\nclass Args: n: int\nargs = Args(«1|2»)" + READS_ARGS),
        ("args.n", "def make(args): return lambda x: args\nf = make({'n': «1|2»})"),
        ("args.n", "f = functools.partial(lambda x, args: x, args={'n': «1|2»})"),
        ("args.n", "f = functools.partial(lambda args, x: x, {'n': «1|2»})"),
        ("self.n", "class A:\n def run(self, x): pass\na = A(); a.n = «1|2»; f = a.run"),
        ("a", "b = [numpy.ones(3)]; a = «None|[numpy.ones(1), b]»" + READS_BOTH),
        ("API_KEY", "os.environ['API_KEY'] = '«a|b»'\ndef f(x): return os.environ['API_KEY']"),
        ("decimal.prec", "decimal.getcontext().prec = «28|5»\nf = abs"),
        ("lab._table", "«|lab.lookup(1)»" + USES_LAB),
        ("lab.Table.size", "lab.Table.size = «3|4»" + USES_LAB),
    ],
)
def test_ignore_takes_the_name_from_the_message(name: str, program: str) -> None:
    before, now = fingerprint(program, 1), fingerprint(program, 2)
    (reason,) = differences(before.parts, now.parts)
    assert reason.endswith(f"`{name}` has changed")
    assert now.compare(before.variables).names == (name,)
    ignoring = fingerprint(program, 2, ignore=[name])
    check_names(ignoring, "f")
    assert ignoring.compare(before.variables) is SAME
    assert ignoring.digest == fingerprint(program, 1, ignore=[name]).digest


@pytest.mark.parametrize(
    ("name", "program"),
    [
        ("args.n", "args = {'n': 1, 'nn': «1|2»}" + READS_ARGS),
        ("args.n", "args = {'n': 1«|, 'm': None»}" + READS_ARGS),
        ("args.n", "args = dict(n=1, «a=1, b=1|b=1, a=1»)" + READS_ARGS),
        ("a", "a = b = [«1|2»]" + READS_BOTH),
        ("a", "a = b = {'n': «1|2»}" + READS_BOTH),
        ("a", "b = []; a = [b, «1|2»]; b.append(a)" + READS_BOTH),
        ("a", "class Mode: pass\na = 1; b = Mode(); c = «b|Mode()»\ndef f(x): return a, b is c"),
        ("lab", "lab.config.SCALE = «1|2»" + USES_LAB),
    ],
)
def test_ignore_hides_nothing_else(name: str, program: str) -> None:
    before, now = (fingerprint(program, which, ignore=[name]) for which in (1, 2))
    assert before.digest != now.digest
    assert now.compare(before.variables).state is State.CHANGED


@pytest.mark.parametrize(
    ("program", "lab"), [("", LAB.replace("* RATE", "«*|+» RATE")), ("lab.lookup = lambda x: «1|2»", LAB)]
)
def test_the_code_of_an_ignored_module_counts(program: str, lab: str) -> None:
    before, now = (fingerprint(program + USES_LAB, which, ["lab"], lab) for which in (1, 2))
    assert before.digest != now.digest


def test_values_that_were_saved_with_ignore_need_it_again() -> None:
    program = "args = {«|'n': 1»}" + READS_ARGS
    ignoring = fingerprint(program, 2, ignore=["args.n"])
    plain = fingerprint(program, 2)
    assert ignoring.variables.items() >= plain.variables.items()
    assert plain.compare(ignoring.variables)[:2] == (State.IN_DOUBT, "the earlier run has ignored `args.n`")
    assert ignoring.digest not in (fingerprint(program, 1).digest, fingerprint(program, 2).digest)


@pytest.mark.parametrize(
    ("edited", "for_resume"), [("model.py", State.SAME), ("params.json", State.IN_DOUBT)]
)
def test_the_imports_of_workers_count(edited: str, for_resume: State) -> None:
    write({"model.py": "", "params.json": ""})
    paths = Paths()
    imported = ImportedFiles(
        paths.stamps([(Use.CONTENT, "model.py")]), paths.stamps([(Use.READ, "params.json")])
    )
    files = RunFiles((), is_declared=False)
    files.add_report(FileReport(b"", since=0.0, own={}, loaded={}, refused={}, imported=imported))
    look_now(files.update(is_last=True), paths)
    write({edited: "1"})
    judge = Judge(files.manifest, present_state(paths, files.manifest.entries(), ()))
    assert judge.verdict(Evidence({}), {}).state is for_resume
    assert judge.verdict(Evidence({}), {}, with_code=True).cause.startswith(f"{edited} has changed")


@pytest.mark.parametrize(
    ("step", "advice"),
    [("lab.lookup(1)", ("lab._table",)), ("lab.RATE = 2", ()), ("lab.RATE = lab.lookup(1)", ("lab._table",))],
)
def test_a_change_to_itself_gets_advice_but_is_still_a_miss(step: str, advice: tuple[str, ...]) -> None:
    before, now = fingerprint(USES_LAB), fingerprint(step + USES_LAB)
    assert before.digest != now.digest
    assert changes_to_itself(before.parts, now) == advice


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("args.resum", "mean 'args.resume'"),
        ("lab.table", "mean 'lab._table'"),
        ("API_KY", "mean 'API_KEY'"),
        ("lab.lookup", "always count"),
        ("", "no such"),
    ],
)
def test_an_unknown_name_is_an_error(name: str, message: str) -> None:
    program = "args = {'resume': 1}\ndef f(x): return lab.lookup(args)"
    with pytest.raises(OptionError, match=message):
        check_names(fingerprint(program, ignore=[name]), "f")


def test_many_members_are_ignored_by_the_name_of_their_variable() -> None:
    assert fewest_names(["rate", *(f"args.option_{number}" for number in range(20))]) == ("args", "rate")


def test_a_miss_without_a_change_names_the_new_and_the_unused_parts() -> None:
    assert differences({"`old`": b""}, {"`new`": b""}) == ["`new` is new", "`old` is no longer used"]
    assert differences({}, {"`lab.RATE`": b"", "the module lab": b""}) == ["the module lab is new"]


def test_a_file_that_workers_have_seen_in_two_versions_matches_neither() -> None:
    entry = Use.READ, "table.csv"
    files = RunFiles((), is_declared=False)
    for stamp in b"old", b"new":
        files.add_report(FileReport(batch=stamp, since=0.0, own={}, loaded={entry: stamp}, refused={}))
    look_now(files.update(is_last=True), Paths())
    assert files.manifest.certain == {entry: UNKNOWN}


def test_ignore_needs_names_and_not_values() -> None:
    with pytest.raises(OptionError, match="names as strings"):
        Ignore.of([True])


def random_graph(seed: int) -> tuple[dict[str, object], list[dict[str, Any]]]:
    """Return three variables with cycles, shared objects and long chains, and the nodes that `b` and `c` reach."""
    rng = random.Random(seed)
    nodes: list[dict[str, Any]] = [{"number": 0, "next": []} for _ in range(rng.choice([4, 12, 40]))]
    for position, node in enumerate(nodes):
        if rng.random() < 0.95:
            node["next"] += nodes[position + 1 : position + 2]
        if rng.random() < 0.2:
            node["next"].append(rng.choice(nodes))
    ignored, *reached = rng.sample(nodes, 3)
    in_library = pathspec.PathSpec([])
    vars(in_library)["node"] = reached[1]
    variables = {"a": [ignored, in_library], "b": reached[0], "c": [in_library]}
    for node in reached:  # the list grows during the loop
        reached += [other for other in node["next"] if id(other) not in map(id, reached)]
    return variables, reached


@pytest.mark.parametrize("ignore", [[], ["a"]])
def test_each_change_in_a_random_graph_counts(ignore: list[str]) -> None:
    def of(variables: dict[str, object]) -> Fingerprint:
        return Fingerprint(
            Subject("cell", "a, b, c", variables, ignore=Ignore.of(ignore)), TaskOptions(cache=True), {}
        )

    for seed in range(25):
        variables, reached = random_graph(seed)
        before = of(variables)
        assert before.digest == of(random_graph(seed)[0]).digest
        rng = random.Random(seed)
        for node in rng.choices(reached, k=3):
            node["number"] = 1
            now = of(variables)
            assert now.digest != before.digest and now.compare(before.variables) is not SAME, seed
            node["number"] = 0
        node["next"].append(reached[0])
        linked = of(variables)
        node["next"][-1] = reached[1]
        assert len({before.digest, linked.digest, of(variables).digest}) == 3, seed


MODELS = """
import pydantic

class Box(pydantic.BaseModel):
    width: int = pydantic.Field(1, gt={0})

class Label(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(str_max_length={1})
    boxes: list["Box"] = []

    @pydantic.field_validator("boxes")
    @classmethod
    def first(cls, boxes):
        return boxes[:{2}]

Label.model_rebuild()
labels = pydantic.TypeAdapter(list[Label])
def f(x): return labels, Label
"""


@pytest.mark.slow
def test_a_pydantic_model_counts_by_its_definition() -> None:
    pytest.importorskip("pydantic")

    def digest(*numbers: int, use: str = "") -> bytes:
        return fingerprint(f"from lab import *\n{use}", lab=MODELS.format(*numbers)).digest

    assert digest(1, 1, 1) == digest(
        1, 1, 1, use="Label().boxes = []; Label.model_json_schema(); Label.__signature__"
    )
    edits = [(1, 1, 1), (2, 1, 1), (1, 2, 1), (1, 1, 2)]
    assert len({fingerprint(MODELS.format(*numbers)).digest for numbers in edits * 2}) == len(edits)


def test_our_own_files_are_no_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUSTRAY_DATA_DIR", "scratch/rustray")
    write({"scratch/input.csv": "1"})
    entry = Use.TREE, "scratch"
    before = Paths().stamp(entry).value
    write({"scratch/rustray/runs/a/values": "", "scratch/rustray/durable-values/files/a": ""})
    assert Paths().stamp(entry).value == before
    write({"scratch/runs/first.csv": "2"})
    assert Paths().stamp(entry).value != before
