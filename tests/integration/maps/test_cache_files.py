"""The cache watches the files of each element. Each function also returns random bytes, so equal results show a hit."""

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import rustray
from rustray._base.system.files import devices_with_access_times
from rustray._fingerprints.files.stamps import FINE_TICK_S
from rustray._maps import progress
from rustray._maps.driver.card import MapCard
from rustray._maps.driver.inputs import READ_S
from rustray._maps.saved.lookup.map_values import UNSEEN
from tests.support import eventually, run_program
from tests.support.data_files import write_number
from tests.support.notes import has_unseen_note, notes_of
from tests.unit.fingerprints.programs import run


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("RUSTRAY_DATA_DIR", str(tmp_path / "store"))


def way(file: str, given: object, expression: str, modules: str = "") -> Any:
    """`expression` reads `file` for the input `x`."""
    needs_libraries = modules.startswith(("h5py", "polars", "xarray"))
    marks = [pytest.mark.slow] if needs_libraries else []
    return pytest.param(file, given, expression, modules, id=expression, marks=marks)


WAYS = [
    way("a.txt", "a.txt", "open(x).read()"),
    way("runs/1/params", "runs/1/out", "(Path(x).parent / 'params').read_text()"),
    way("masks/1", "images/1", "open(x.replace('images', 'masks')).read()"),
    way("s_R2.fastq", "s_R1.fastq", "open(x.replace('_R1', '_R2')).read()"),
    way("case3/out", 3, "open(f'case{x}/out').read()"),
    way("chrX.vcf", "X", "open(f'chr{x}.vcf').read()"),
    way("2020_sales", 2020, "open('%d_sales' % x).read()"),
    way("007", 7, "open(str(x).zfill(3)).read()"),
    way("abc", "CBA", "open(x.lower()[::-1]).read()"),
    way("raw", b"raw", "open(x, 'rb').read()"),
    way("a/b/c", ("a", "b", "c"), "open(os.path.join(*x)).read()"),
    way("5", 5, "open(os.path.abspath(str(x))).read()"),
    way("d/5", 5, "open(f'd/../d/{x}').read()"),
    way("5", 5, "os.read(os.open(str(x), os.O_RDONLY), 9)"),
    way("5", 5, "open(str(x), 'r+').read()"),
    way("d5/a", 5, "os.read(os.open('a', os.O_RDONLY, dir_fd=os.open(f'd{x}', os.O_RDONLY)), 9)"),
    way(
        "d/5.db",
        5,
        "[*(c := sqlite3.connect('')).execute('ATTACH ? AS o', [f'd/{x}.db']),"
        "*c.execute('PRAGMA o.user_version')][0][0]",
        "sqlite3",
    ),
    way("d5/a", 5, "next(Path(f'd{x}').iterdir()).read_text()"),
    way("d/e/5.dat", 5, "next(Path().rglob(f'{x}.dat')).read_text()"),
    way("5.dat", 5, "open(glob.glob(f'{x}.d?t')[0]).read()", "glob"),
    way("5", 5, "mmap.mmap(os.open(str(x), os.O_RDONLY), 0, prot=mmap.PROT_READ)[:]", "mmap"),
    way("5", 5, "open(shutil.copy(str(x), 'copy')).read()", "shutil"),
    way(
        "5",
        5,
        "concurrent.futures.ThreadPoolExecutor().submit(Path(str(x)).read_text).result()",
        "concurrent.futures",
    ),
    way("5", 5, "linecache.checkcache() or linecache.getline(os.path.abspath(str(x)), 1)", "linecache"),
    way("5.zip", 5, "zipfile.ZipFile(f'{x}.zip').read('n')", "zipfile"),
    way("5.db", 5, "sqlite3.connect(f'{x}.db').execute('PRAGMA user_version').fetchone()[0]", "sqlite3"),
    way(
        "5.db",
        5,
        "[*sqlite3.connect(f'file:{x}.db?mode=ro', uri=True).execute('PRAGMA user_version')][0][0]",
        "sqlite3",
    ),
    way("5.npy", 5, "numpy.load(f'{x}.npy')", "numpy"),
    way("5.txt", 5, "numpy.loadtxt(f'{x}.txt')", "numpy"),
    way("5.png", 5, "PIL.Image.open(f'{x}.png').getpixel((0, 0))", "PIL.Image"),
    way("5.csv", 5, "pandas.read_csv(f'{x}.csv').columns[0]", "pandas"),
    way("d/5", 5, "subprocess.check_output(['cat', f'd/{x}'])", "subprocess"),
    way("5", 5, "os.popen(f'cat {x}').read()", "subprocess"),
    way("a.parquet", "a.parquet", "pandas.read_parquet(x).n[0]", "pandas"),
    way("d5/a.parquet", 5, "pandas.read_parquet(f'd{x}').n[0]", "pandas"),
    way("d/5.parquet", 5, "pyarrow.parquet.read_table(f'd/{x}.parquet')['n'][0].as_py()", "pyarrow.parquet"),
    way(
        "a.feather",
        Path("a.feather"),
        "pyarrow.feather.read_table(x, memory_map=True)['n'][0].as_py()",
        "pyarrow.feather",
    ),
    way("d/a.parquet", "d", "polars.read_parquet(x + '/a.parquet')['n'][0]", "polars"),
    way("a.parquet", 5, "polars.scan_parquet('*.parquet').collect()['n'][0]", "polars"),
    way("5.csv", 5, "polars.read_csv(f'{x}.csv', has_header=False).item()", "polars"),
    way("d/run_5.h5", 5, "h5py.File('d/run_{}.h5'.format(x))['n'][0]", "h5py"),
    way("5.h5", 5, "h5py.File(f'{x}.h5')['n'][0]", "h5py"),
    way("a.nc", {"file": "a.nc"}, "xarray.load_dataset(x['file']).n[0]", "xarray, netCDF4"),
    way("5.nc", 5, "xarray.load_dataset(f'{x}.nc').n[0]", "xarray, netCDF4"),
]


@pytest.mark.parametrize(("file", "given", "expression", "modules"), WAYS)
def test_a_changed_file_gives_no_old_value(file: str, given: object, expression: str, modules: str) -> None:
    for module in filter(None, modules.split(", ")):
        pytest.importorskip(module)
    imports = f"import {modules or 'os'}, os\nfrom pathlib import Path\n"
    f = run(f"{imports}def f(x): return int({expression}), os.urandom(8)")["f"]
    # The arguments of a program count without being named.
    options: dict[str, Any] = {"cache": True, "depends_on": [] if modules == "subprocess" else None}
    write_number(file, 1)
    first = rustray.map(f, [given], **options)
    assert first[0][0] == 1
    assert rustray.map(f, [given], **options) == first
    write_number(file, 2)
    last = rustray.map(f, [given], **options)
    assert last[0][0] == 2


def sweep(source: str, inputs: Any = (0, 1, 2), **options: Any) -> Any:
    return rustray.map(
        run(f"import functools, os\n{source}, os.urandom(8)")["f"], inputs, cache=True, **options
    )


def test_only_the_readers_of_a_changed_file_run_again() -> None:
    source = "ROOT = os.getcwd()\ndef f(x): return open(f'{ROOT}/data/{x}').read()"
    for x in range(3):
        write_number(f"data/{x}", x)
    first = sweep(source)
    assert "3 files watched" in progress.timing(first._state) and not notes_of(first)
    for name in ("data/0", "data/new", "analysis.ipynb"):
        write_number(name, 5)
    second = sweep(source)
    assert second[0][0] == "5" and second[1:] == first[1:]
    assert notes_of(second) == ["Not from the cache: data/0 has changed."]


def test_a_table_from_pandas_needs_no_note_and_no_whole_folder() -> None:
    source = "import pandas\ndef f(x): return pandas.read_csv(f'data/{x}.csv').columns[0]"
    for x in range(3):
        write_number(f"data/{x}.csv", x)
    first = sweep(source)
    write_number("data/new.csv", 0)
    assert sweep(source) == first and not progress.sentences(first._state)


def test_a_resolved_link_with_a_new_target() -> None:
    source = "def f(x): return open(os.path.realpath(f'latest{x}/a')).read()"
    write_number("v1/a", 1)
    write_number("v2/a", 2)
    os.symlink("v1", "latest0")
    first = sweep(source, [0])
    assert sweep(source, [0]) == first
    os.remove("latest0")
    os.symlink("v2", "latest0")
    assert [first[0][0], sweep(source, [0])[0][0]] == ["1", "2"]


def test_a_listing_and_a_missing_file() -> None:
    source = "def f(x):\n try: return open(str(x)).read()\n except OSError: return len(os.listdir())"
    assert sweep(source, [0])[0][0] == 0
    write_number("1", 1)
    assert sweep(source, [0])[0][0] == 1
    Path("1").rename("0")
    assert sweep(source, [0])[0] == "1"


@pytest.mark.parametrize(
    "load",
    [
        "@functools.cache\ndef load(): return open(str(9)).read()",
        "M = None\ndef load():\n global M\n M = M or open(str(9)).read()\n return M",
        "M = {}\ndef load(): return M.get(0) or M.setdefault(0, open(str(9)).read())",
        "import io\nM = io.StringIO()\ndef load():\n M.tell() or M.write(open(str(9)).read())\n return M.getvalue()",
        "class M:\n def __reduce__(self): return lambda: open(str(9)).read(), ()\nm = M()\ndef load(): return m",
    ],
)
def test_a_file_in_the_copy_of_a_worker_counts_for_later_elements(load: str) -> None:
    for number in (1, 2):
        write_number("9", number)
        assert {text for text, _ in sweep(f"{load}\ndef f(x): return load()", range(40))} == {str(number)}


def test_an_output_must_exist() -> None:
    source = (
        "import tempfile\ndef f(x):\n with tempfile.NamedTemporaryFile('w', dir='.', delete=False) as file: pass\n"
        " os.replace(file.name, x)\n return x"
    )
    first = sweep(source, ["a.out", "b.out"])
    assert sweep(source, ["a.out", "b.out"]) == first
    os.remove("a.out")
    assert sweep(source, ["a.out", "b.out"])[1] == first[1] and os.path.exists("a.out")


def test_a_file_that_an_element_converts_in_place() -> None:
    write_number("0", 1)
    source = "def f(x):\n text = open(str(x)).read()\n with open(str(x), 'w') as file: file.write('2')\n return text"
    first = sweep(source, [0])
    assert sweep(source, [0]) == first
    write_number("0", 3)
    assert sweep(source, [0])[0][0] == "3"


@pytest.mark.parametrize(
    "expression",
    [
        "len(glob.glob(f'run{x}/*/n'))",
        "len(list(Path(f'run{x}').glob('*/n')))",
        "sum(len(files) for _folder, _folders, files in os.walk(f'run{x}'))",
        "Path(f'run{x}/a/n').exists()",
        "os.access(f'run{x}/a/n', os.R_OK)",
    ],
)
def test_a_file_that_appears(expression: str) -> None:
    source = f"import glob\nfrom pathlib import Path\ndef f(x): return {expression}"
    os.makedirs("run0/a")
    first = sweep(source, [0, 1])
    write_number("run0/a/n", 1)
    second = sweep(source, [0, 1])
    assert (first[0][0], second[0][0], second[1]) == (0, 1, first[1])


@pytest.mark.parametrize("function", [os.path.getsize, lambda path: os.stat(path).st_size])
def test_the_size_of_a_file(function: Any) -> None:
    for number in 1, 22:
        write_number("a", number)
        assert rustray.map(function, [b"a"], cache=True) == [len(str(number))]


def test_the_sizes_from_scandir() -> None:
    source = "def f(x): return [entry.stat().st_size for entry in os.scandir(x)]"
    for name in "a/1", "b/1":
        write_number(name, 1)
    first = sweep(source, ["a", "b"])
    write_number("a/1", 22)
    second = sweep(source, ["a", "b"])
    assert second[0][0] == [2] and second[1] == first[1]


@pytest.mark.parametrize(
    "listing",
    ["os.listdir(x)", "os.walk(x)", "glob.glob(x + '/*')", "Path(x).iterdir()", "Path(x).rglob('*')"],
)
def test_a_list_of_names_does_not_depend_on_the_contents(listing: str) -> None:
    source = (
        f"import glob\nfrom pathlib import Path\ndef f(x): return len([*{listing.replace('(x', '(x[::-1]')}])"
    )
    write_number("data/1", 1)
    first = sweep(source, ["atad"])
    write_number("data/1", 22)
    assert sweep(source, ["atad"]) == first


HIDDEN = "import subprocess\ndef f(x): return int(subprocess.check_output('cat $F', shell=True, env={'F': x + 'x'}))"
"""It reads a file that nothing names."""


def test_depends_on_names_what_the_note_asks_for() -> None:
    write_number("ax", 1)
    write_number("bx", 1)
    note = f"{UNSEEN} Add depends_on=['FILE'], and replace FILE. If no file matters, add depends_on=[]."
    for _attempt in range(2):
        assert progress.sentences(sweep(HIDDEN, ["a", "b"])._state) == [note]
    for number, option in enumerate(["?x", [Path("ax"), "bx"], ".", lambda x: x + "x"], 2):
        first = sweep(HIDDEN, ["a", "b"], depends_on=option)
        assert sweep(HIDDEN, ["a", "b"], depends_on=option) == first
        write_number("ax", number)
        second = sweep(HIDDEN, ["a", "b"], depends_on=option)
        assert second[0][0] == number and (second[1] == first[1]) == callable(option)
        assert len(progress.sentences(second._state)) == 1
    with pytest.raises(rustray.errors.OptionError, match="depends_on needs paths"):
        sweep(HIDDEN, ["a"], depends_on=len)


def test_a_file_that_only_a_script_names() -> None:
    source = "import subprocess\ndef f(x): return int(subprocess.check_output(['sh', 'model.sh']))"
    Path("model.sh").write_text("cat data/rate")
    for number in 1, 2:
        write_number("data/rate", number)
        results = sweep(source, [0])
        assert results[0][0] == number and "depends_on=['model.sh', 'FILE']" in str(
            progress.sentences(results._state)
        )


def test_a_file_beside_the_one_that_compiled_code_gets() -> None:
    read = "with open(ctypes.CDLL(None).open(x[:5].encode() + b'part', 0)) as file: n = int(file.read())"
    source = f"import ctypes\ndef f(x):\n {read}\n return n"
    write_number("data/part", 1)
    Path("data/main").write_text("part")
    sweep(source, ["data/main"])
    declared = sweep(source, ["data/main"], depends_on=[])
    write_number("data/part", 2)
    inferred = sweep(source, ["data/main"])
    (note,) = progress.sentences(inferred._state)
    assert inferred[0][0] == 2 and "data/part has changed" in note and "depends_on" in note
    assert "data/main\ndata/part</pre>" in MapCard(inferred._state, "id")._repr_html_()
    assert sweep(source, ["data/main"], depends_on=[]) == declared


@pytest.mark.parametrize(
    ("module", "expression"),
    [
        ("pandas", "len(pandas.read_parquet('data'))"),
        ("pyarrow.parquet", "len(pyarrow.parquet.read_table(f'data/{x}'))"),
        pytest.param("polars", "len(polars.read_parquet(f'data/{x}/*.parquet'))", marks=pytest.mark.slow),
        pytest.param(
            "duckdb", """len(duckdb.connect().sql("from 'data/*/*.parquet'"))""", marks=pytest.mark.slow
        ),
        pytest.param(
            "duckdb", """len(duckdb.connect().sql(f"from 'data/{x}/*.parquet'"))""", marks=pytest.mark.slow
        ),
    ],
)
def test_a_new_part_of_a_dataset(module: str, expression: str) -> None:
    pytest.importorskip(module)
    source = f"import {module}\ndef f(x): return {expression}"
    for count in 1, 2:
        write_number(f"data/0/{count}.parquet", 1)
        results = sweep(source, [0])
        assert results[0][0] == count and sweep(source, [0]) == results


@pytest.mark.parametrize("keep", ["rustray.per_worker(Lazy)", "functools.cache(lambda: Lazy())"])
def test_an_object_that_reads_its_file_at_the_first_use(keep: str) -> None:
    lazy = "class Lazy:\n @functools.cached_property\n def text(self): return Path(str(9)).read_text()"
    f = run(
        f"import functools, rustray\nfrom pathlib import Path\n{lazy}\nget = {keep}\nf = lambda x: get().text"
    )["f"]
    for number in 1, 2:
        write_number("9", number)
        for inputs in range(20), range(20, 40):
            assert set(rustray.map(f, inputs, cache=True)) == {str(number)}


def test_the_outputs_of_a_group_are_needed() -> None:
    f = run("from pathlib import Path\ndef f(xs): return [Path(str(x)).write_text('1') for x in xs]")["f"]
    for _ in range(2):
        rustray.map(f, range(4), batch_size=2, cache=True)
        assert Path("3").read_text() == "1"
        os.remove("3")


@pytest.mark.slow
def test_the_target_of_an_hdf5_link() -> None:
    h5py = pytest.importorskip("h5py")
    with h5py.File("scan.h5", "w") as scan:
        scan["n"] = h5py.ExternalLink("frames.h5", "n")
    for number in 1, 2:
        write_number("frames.h5", number)
        assert sweep("import h5py\ndef f(x): return h5py.File(x)['n'][0]", ["scan.h5"])[0][0] == number


@pytest.mark.linux
@pytest.mark.parametrize(
    ("action", "depends_on"),
    [
        ("print('a' * 999)", None),
        ("with open('log', 'a') as log: log.write('a' * 999)", None),
        ("os.system(':')", "in"),
    ],
)
def test_an_edit_during_the_run_is_not_an_output(action: str, depends_on: str | None) -> None:
    def inputs() -> Iterator[int]:
        time.sleep(2 * READ_S)  # the input of a slow iterator is sent at once
        yield 0
        eventually(Path("done").exists)
        write_number("in", 22)

    # Like compiled code, `posix.stat` raises no event.
    source = f"import posix\ndef f(x):\n n = posix.stat('in').st_size\n {action}\n open('done', 'w').close()\n return n"
    write_number("in", 1)
    assert sweep(source, inputs(), depends_on=depends_on)[0][0] == 1
    assert sweep(source, [0], depends_on=depends_on)[0][0] == 2


@pytest.mark.parametrize("search", ["glob.glob(f'data/s{x}*.csv')", "Path('data').glob(f's{x}*.csv')"])
def test_a_search_depends_only_on_its_matches(search: str) -> None:
    source = (
        f"import glob\nfrom pathlib import Path\ndef f(x): return [Path(p).read_text() for p in {search}]"
    )
    write_number("data/s0a.csv", 1)
    first = sweep(source, [0, 1])
    write_number("data/s1a.csv", 2)
    second = sweep(source, [0, 1])
    assert second[0] == first[0] and second[1][0] == ["2"]


def test_a_shared_file_that_is_written_again_with_the_same_bytes() -> None:
    results = []
    for number in 1, 1, 2:
        write_number("config.json", number)
        results.append(sweep("def f(x): return open('config.json').read()"))
    assert results[0] == results[1] and {text for text, _random in results[2]} == {"2"}


@pytest.mark.parametrize("arguments", ["sim.py", "-m sim"])
def test_a_module_beside_a_started_script(arguments: str) -> None:
    Path("sim.py").write_text("import model; print(model.N)")
    for number in 1, 22:
        write_number("model.py", number)
        source = f"import sys\ndef f(x): return int(os.popen(sys.executable + ' -S {arguments}').read())"
        assert sweep(source, [0])[0][0] == number


def test_an_output_that_is_built_by_appending() -> None:
    source = (
        "from pathlib import Path\ndef f(x):\n Path(x).unlink(missing_ok=True)\n return open(x, 'a').close()"
    )
    for _ in range(2):
        sweep(source, ["a"])
        os.remove("a")


@pytest.mark.slow
def test_a_tiny_output_of_compiled_code() -> None:
    pytest.importorskip("polars")
    source = "import polars\ndef f(x): return polars.DataFrame({'n': [x]}).write_csv(f'{x}.csv')"
    write_number("0.csv", 1)
    assert sweep(source, [0]) == sweep(source, [0])


def test_the_data_of_an_installed_package_causes_no_note() -> None:
    """scikit-learn reads the entry points of all packages in its first fit."""
    assert not progress.sentences(sweep("def f(x): return len(open(os.__file__).read())")._state)


def test_the_files_of_a_loading_cause_no_note() -> None:
    source = "import rustray\nmodel = rustray.per_worker(lambda: len(open('weights').read()))\ndef f(x): return model()"
    for size in range(10_000, 10_004):  # the first loading in each worker also imports modules
        Path("weights").write_text("1" * size)
        assert not has_unseen_note(sweep(source, [0]))


def test_network_traffic_causes_no_note() -> None:
    """TLS uses `read`, which the system counts like the reading of a file."""
    source = """
import socket
def f(x):
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        with server.accept()[0] as peer:
            peer.sendall(bytes(9000))
            return len(os.read(client.fileno(), 9000))"""
    for x in range(4):  # the first call in each worker also imports modules
        assert not progress.sentences(sweep(source, [x])._state)


def test_a_new_figure_in_the_project_is_no_input() -> None:
    if os.stat(".").st_dev not in devices_with_access_times():
        pytest.skip("this disk has no access times")
    source = (
        "import pathlib\nROOT = pathlib.Path.cwd()\ndef f(x): return (ROOT / 'data' / f'{x}.txt').read_text()"
    )
    write_number("data/0.txt", 1)
    write_number("figures/first.svg", 1)
    time.sleep(FINE_TICK_S)
    first = sweep(source, [0])
    write_number("figures/second.svg", 1)
    assert sweep(source, [0]) == first


ICECHUNK = """
import icechunk, numpy, rustray, zarr
repository = icechunk.Repository.create(icechunk.local_filesystem_storage("store"))
session = repository.writable_session("main")
zarr.create_array(session.store, name="rain", data=numpy.random.rand(100_000))
session.commit("rain")

def f(x):
    return zarr.open_array(repository.readonly_session("main").store, path="rain", mode="r")[x]

rustray.init("local", num_cpus=1)
rustray.map(f, range(3), cache=True)
again = rustray.map(f, range(3), cache=True)._state
from rustray._maps import progress
assert "from the cache" not in progress.summary(again) and "depends_on" in str(progress.sentences(again))
"""


@pytest.mark.slow
@pytest.mark.linux
def test_values_from_an_open_icechunk_repository_stay_out_of_the_cache() -> None:
    pytest.importorskip("icechunk")
    run_program(ICECHUNK, folder=Path.cwd())


IMPORTING = """
import ctypes, os, rustray, sys
from rustray._maps import progress

def f(x):
    exec(source, {"x": x, "ctypes": ctypes})
    return os.urandom(8)

source = sys.argv[1]
rustray.init("local", num_cpus=1)
first, again = (rustray.map(f, [0], cache=True) for _ in range(2))
print("cached" if list(first) == list(again) else "computed", "depends_on" in str(progress.sentences(first._state)))
"""


@pytest.mark.linux
def test_an_import_does_not_hide_the_reads_of_compiled_code() -> None:
    Path("../table0").write_bytes(bytes(100_000))
    read = "import wave; c = ctypes.CDLL(None); c.read(c.open(b'../table%d' % x, 0), buffer, 100_000)"
    source = f"buffer = ctypes.create_string_buffer(100_000); {read}"
    assert run_program(IMPORTING, source, folder=Path.cwd()).split()[-2:] == ["computed", "True"]


def test_a_program_in_the_import_of_a_library_does_not_count(tmp_path: Path) -> None:
    library = tmp_path / "site-packages"
    library.mkdir()
    (library / "versioned.py").write_text("import os; VERSION = os.popen('echo 1').read()")
    source = f"import sys; sys.path.append({str(library)!r}); import versioned"
    assert run_program(IMPORTING, source, folder=Path.cwd()).split()[-2:] == ["cached", "False"]


@pytest.mark.parametrize(
    "source",
    [
        "import pandas; pandas.DataFrame({'a': ['b']}).groupby('a').size()",
        "import sklearn.cluster as c; c.KMeans(1).fit([[0.0], [1.0]])",
        "import io, matplotlib.figure as m; f = m.Figure(); f.text(0, 0, 'a'); f.savefig(io.BytesIO())",
        *(
            pytest.param(source, marks=pytest.mark.slow)
            for source in (
                "import torch; torch.ones(99, 99).softmax(0).svd()",
                "import numba; numba.njit(lambda n: n + 1)(x)",
                "import jax; jax.jit(lambda n: n + 1)(x)",
                "import polars; polars.DataFrame({'a': [1]}).sum()",
                "import duckdb; duckdb.sql('select 1').df()",
            )
        ),
    ],
)
def test_the_first_use_of_a_library_is_cached(source: str) -> None:
    pytest.importorskip(source.split()[1].strip(";,"))
    assert run_program(IMPORTING, source, folder=Path.cwd()).split()[-2:] == ["cached", "False"]


@pytest.mark.parametrize("column", ["x", "NAMES"])
def test_one_file_in_a_long_column(column: str) -> None:
    # Like compiled code, `posix.stat` raises no event.
    variables = run(f"import os, posix\ndef f(x): return posix.stat({column}[12_345]).st_size, os.urandom(8)")
    names = variables["NAMES"] = [f"{number}.txt" for number in range(25_000)]
    inputs = [names if column == "x" else 0]
    for number in 1, 22:
        write_number("12345.txt", number)
        first = rustray.map(variables["f"], inputs, cache=True)
        assert first[0][0] == len(str(number))
        assert rustray.map(variables["f"], inputs, cache=True) == first
