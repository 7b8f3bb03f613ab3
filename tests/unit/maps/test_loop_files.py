"""The iterations of a loop may write one file blindly. They may not look at what other iterations do."""

import io
import os
import pickle
import textwrap
from array import array
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from rustray._base import patches
from rustray._fingerprints.files import events
from rustray._fingerprints.files.observer import BatchFiles, Observer
from rustray._fingerprints.files.rows import ForeignBytes, sort_rows
from rustray._fingerprints.files.unfinished import Folders
from rustray._maps.job.row_order import RowOrder
from rustray._maps.job.shared_files import SharedFiles
from rustray._maps.records import Outcome, Piece

# Many notebooks leave it to the reference count to close a file.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")

IMPORTS = "import glob, json, os, shutil, numpy as np, pandas as pd\nfrom pathlib import Path\n"
SHUFFLED = 1, 3, 0, 2


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("RUSTRAY_DATA_DIR", str(tmp_path / "data"))
    for folder in "plain", "loop":
        (tmp_path / folder / "out").mkdir(parents=True)
        (tmp_path / folder / "out" / "input.csv").write_text("1")
    monkeypatch.chdir(tmp_path / "loop")
    patches.undo()  # after an earlier test, `open` could report each stream twice
    events._install()  # it stays, so that only the patch of `open` is undone
    monkeypatch.setattr(patches, "_patches", [])
    monkeypatch.setattr(patches, "_installers", patches._installers.copy())
    events.observe_streams()
    yield
    patches.undo()


def function_of(body: str) -> Any:
    space: dict[str, Any] = {"__name__": "__main__"}
    exec(f"{IMPORTS}def work(i):\n{textwrap.indent(body, '    ')}", space)
    return space["work"]


def run(body: str, order: Sequence[int] = SHUFFLED, *, workers: int = 2, copy: str = "") -> str:
    """Run the iterations in this order, and sort their rows. Return the refusal."""
    work = function_of(body)
    shared = SharedFiles((), is_serial=False)
    rows = RowOrder((), keeps_errors=False)
    for index in order:
        batch = BatchFiles(Observer(is_copy=False, waits=False), folders=Folders(os.path.abspath("..")))
        with batch.element(lambda: 0):
            work(index)
        report = batch.report([0])._replace(worker=str(index % workers))
        outcome = Outcome([None], array("d", [1.0]), reads=pickle.loads(pickle.dumps(report)), copy=copy)
        piece = Piece([index], outcome, 0, {})
        rows.add_piece(piece._replace(files=shared.add_piece(piece, outcome)))
    if not shared.refusal:
        for unsorted in rows.take_unsorted().values():
            sort_rows(unsorted, allows_gaps=False)
    return shared.refusal


def files() -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in Path().rglob("*") if path.is_file()}


RIGHT = {
    "rows": "for word in 'ab':\n    with open('t', 'a') as f: print(word * i, file=f)",
    "rows without a close": "open('t', 'a').write(f'{i}\\n')",
    "long rows": "Path('t').open('ab').write(bytes([i]) * 3_000_000)",
    "rows with a+": "with open('t', 'a+') as f: print(i, file=f, flush=True); print('end', file=f)",
    "rows of some iterations": "if i != 1: print(i, file=open('t', 'a'))",
    "rows of pandas": "for j in 1, 2: pd.DataFrame({'i': [i]}).to_csv('t', mode='a', header=False)",
    "equal bytes": "json.dump({'a': 1}, open('t', 'w'))",
    "equal bytes of a path": "Path('t').write_text('a' * 999_999)",
    "a test of one name": "if f'{i}.txt' not in os.listdir('out'): Path(f'out/{i}.txt').write_text('1')",
    "a test in a set": "done = set(os.listdir('out'))\nif f'{i}.txt' not in done: Path(f'out/{i}.txt').touch()",
    "a search for inputs": (
        "texts = [Path('out', name).read_text() for name in os.listdir('out') if name.endswith('.csv')]\n"
        "Path(f'out/{i}.txt').write_text(str(texts))"
    ),
    "a deep search": "Path(f'{i}.txt').write_text(next(Path().rglob('*.csv')).read_text())",
    "a pattern for other names": "n = len(glob.glob('out/*.csv'))\nPath(f'out/{i}.txt').write_text(str(n))",
    "a pattern for own names": "Path(f'out/{i}_{len(glob.glob(f\"out/{i}_*\"))}').touch()",
    "an own folder": "os.mkdir(f'out/{i}')\nPath(f'out/{i}/{len(os.listdir(f\"out/{i}\"))}').touch()",
    "a free own name": "n = 0\nwhile os.path.exists(f'out/{i}_{n}'): n += 1\nPath(f'out/{i}_{n}').touch()",
    "a common folder": "for n in 'ab':\n    if os.path.isdir(n): continue\n    os.mkdir(n)",
    "a folder in a while loop": (
        "names = ['a']\nwhile names:\n    if os.path.exists(n := names.pop()): continue\n    os.mkdir(n)"
    ),
    "a template": "shutil.copytree('out', f'case{i}')",
    "a download": "url = 'a'\nif not os.path.exists('t'): Path('t').write_text(url)\nreturn open('t').read() * i",
    "a download or a read": (
        "if Path('t').exists():\n    text = open('t').read()\n"
        "else:\n    text = 'a'\n    Path('t').write_text(text)\nreturn i"
    ),
    "a download after an or": "if not os.path.exists('t') or i > 9: Path('t').write_text('a')\nprint(i)",
    "a file for each key": (
        "def load(key):\n    if os.path.isfile(f'{key}'): return open(f'{key}').read()\n"
        "    Path(f'{key}').write_text(str(key))\nload(i // 2)"
    ),
    "downloads in a loop": "for n in 'ab':\n    if not os.path.exists(n): Path(n).write_text(n)\nprint(i)",
}


@pytest.mark.parametrize("shape", RIGHT)
@pytest.mark.parametrize("workers", [1, 2])
def test_the_files_are_those_of_a_plain_loop(shape: str, workers: int) -> None:
    assert run(RIGHT[shape], workers=workers) == ""
    of_loop = files()
    os.chdir("../plain")
    list(map(function_of(RIGHT[shape]), range(4)))
    assert of_loop == files()


ORDER = "without their order"
LISTED = "listed the folder out"
OTHER_VALUES = "from other values"


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ("Path('t').write_text(str(i))", ORDER),
        ("Path('t').write_text('a' if i != 2 else 'b')", ORDER),
        ("Path('t').write_text(str(i)); Path('t').write_text('a')", ORDER),
        ("with open('t', 'w') as f: f.write('ab'); f.seek(i % 2); f.write('c')", ORDER),
        ("np.save('t.npy', i)", ORDER),
        ("with open('t', 'a') as f: f.write('row' if f.tell() else 'header')", ORDER),
        ("with open('t', 'a') as f: f.write('row' if f.seek(0, 2) else 'header')", ORDER),
        ("with open('t', 'a+') as f: f.seek(0); print(len(f.readlines()), file=f)", ORDER),
        ("with open('t', 'a+') as f: print(f.read(), file=f)", ORDER),
        ("n = 0\nwhile os.path.exists(f'out/{n}'): n += 1\nos.mkdir(f'out/{n}')", LISTED),
        ("n = 0\nwhile (new := Path('out', str(n))).is_dir():\n    n += 1\nnew.mkdir()", LISTED),
        ("n = os.path.exists('t')\nwith open('t', 'a') as f: print(n, file=f)", ORDER),
        ("with open('t', 'a', encoding='utf-8-sig') as f: print(i, file=f)", ORDER),
        ("with open('t', 'ab') as f: np.arange(i).tofile(f)", ORDER),
        ("with open('t', 'ab', buffering=0) as f: f.write(b'a')", ORDER),
        ("print(i, file=open('t', 'a')); open('t').read()", ORDER),
        ("print(i, file=open('t', 'a')); os.fsencode('t')", ORDER),
        ("print(i, file=open('t', 'a')); os.system('true')", ORDER),
        ("print(i, file=open('t', 'a')); os.close(os.open('t', os.O_WRONLY | os.O_APPEND))", ORDER),
        ("os.makedirs(f'out/{len(os.listdir(\"out\"))}')", LISTED),
        ("names = os.listdir('out')\nif 'a' not in names: np.save(f'out/{len(names)}', i)", LISTED),
        ('Path(f\'out/{len(list(Path("out").glob("*.txt")))}.txt\').touch()', LISTED),
        ("Path(f'out/{i}').touch(); n = len(os.listdir('out')); os.remove(f'out/{i}')", LISTED),
        ("if not os.path.exists('t'): Path('t').write_text(str(i))", OTHER_VALUES),
        ("y = np.arange(i + 1.0)\nif not Path('t.npy').exists(): np.save('t.npy', y)", OTHER_VALUES),
        ("if os.path.exists('t'): return\nwith open('t', 'w') as f:\n    print(i, file=f)", OTHER_VALUES),
        ("for n in 'ab':\n    if not os.path.exists(n): Path(n).write_text(str(i))", OTHER_VALUES),
    ],
)
def test_a_loop_that_needs_its_order_is_refused(body: str, reason: str) -> None:
    assert reason in run(body)
    os.chdir("../plain")
    assert run(body, range(4), workers=1) == ""


def test_the_first_iteration_may_make_a_file_from_its_input() -> None:
    assert run("if not os.path.exists('t'): Path('t').write_text(str(i))", [0, 3, 1, 2]) == ""


def test_a_search_must_not_find_the_temporary_file_of_another_iteration() -> None:
    search = "for name in os.listdir('out'): Path('out', name).read_text()"
    shared = SharedFiles((), is_serial=False)
    batches = [BatchFiles(Observer(is_copy=False, waits=False), folders=Folders("..")) for _ in range(2)]
    with batches[0].element(lambda: 0):
        Path("out/scratch").write_text("1")
        with batches[1].element(lambda: 0):
            function_of(search)(1)
        os.remove("out/scratch")
    for index, batch in enumerate(batches):
        outcome = Outcome([None], array("d", [1.0]), reads=batch.report([0])._replace(worker=str(index)))
        shared.add_piece(Piece([index], outcome, 0, {}), outcome)
    assert LISTED in shared.refusal


def test_rows_in_a_copy_of_the_folder_are_refused() -> None:
    assert ORDER in run(RIGHT["rows"], copy="id")


@pytest.mark.parametrize("change", ["f.seek(0, 2); f.write(b'x')", "f.write(b'x')"])
def test_a_file_that_another_program_has_changed_stays_as_it_is(change: str) -> None:
    other = f"with unobserved(), open('t', 'r+b') as f: {change}"
    body = f"with open('t', 'a') as f: print(i, file=f)\nif i == 3:\n    {other}"
    with pytest.raises(ForeignBytes):
        run(f"from {events.__name__} import unobserved\n{body}")
    assert Path("t").read_text().replace("x", "").split()[-3:] == ["3", "0", "2"]


def test_a_followed_stream_behaves_like_any_other() -> None:
    batch = BatchFiles(Observer(is_copy=False, waits=False), folders=Folders(".."))
    with batch.element(lambda: 0):
        with open("t", "w") as file:
            file.write("abcdef")
            assert (file.tell(), file.seek(2), file.truncate()) == (6, 2, 2)
        with pytest.raises(ValueError, match="closed file"):
            file.fileno()
    assert Path("t").read_text() == "ab" and type(file) is io.TextIOWrapper
    assert pickle.loads(pickle.dumps(open)) is open
