"""The rows of the tables: what is compared with what.

For each key, `workloads.py` or `shapes.py` has a function, unless the row's group is in `PROGRAMS` or `SCRIPTS`.
"""

from __future__ import annotations

from dataclasses import dataclass

SIDES = {
    "rustray": "RustRay",
    "one_core": "one core",
    "plain": "the plain loop",
    "loky": "joblib",
    "usual_loky": "joblib as people write it",
    "pool": "`Pool`",
    "dask": "Dask",
    "ray": "Ray",
    "frisky": "Frisky",
    "gather": "`asyncio.gather`",
    "processes": "100 worker processes",
    "kernel": "a local cell",
    "pickle": "a round trip of `pickle`",
    "numbers": "a map of numbers",
    "memory": "`joblib.Memory`",
    "map": "`rustray.map`",
    "whole": "RustRay without deduplication",
}
PROGRAMS = {
    "matrices": "example_programs matrices",
    "images": "example_programs images",
    "primes": "example_programs primes",
    "code": "user_code",
    "line": "added_line",
    "readme": "added_line long_forests long_ode long_spots long_csv_files "
    "long_texts long_records long_nest long_frames",
    "short": "added_line bootstrap csv_files spots ode forests small_groups short_texts first_loop",
    "wide": "wide_loops",
    "wide_shapes": "wide_loops even rising falling mostly_done nested",
    "typical_files": "typical_maps typical_files",
    "typical_values": "typical_maps typical_values",
    "cached": "cached_map",
    "text": "cached_table",
    "hashes": "cached_records",
    "iterator": "record_map",
    "waiting": "waiting_map",
    "cell": "remote_cell",
    "table": "table_day",
    "variables": "large_variables",
    "width_2": "many_workers 2",
    "width_64": "many_workers 64",
    "width_256": "many_workers 256",
    "on_dask": "engines dask",
    "on_threads": "engines threads",
    "on_ray": "engines ray",
    "over_ssh": "engines ssh",
    "day": "ssh_day",
    "new_data": "ssh_day --fast-link",
}
"""For these groups, one program runs all sides and rounds. It prints a line `KEY SIDE VALUE` for each sample."""
NOISY_GROUPS = frozenset({"matrices", "images", "primes", "code", "typical_files", "typical_values"})
"""Their ratios follow the speed of the cores, which varies. So they get at least `NOISY_ROUNDS` rounds."""
NOISY_ROUNDS = 5
SCRIPTS = {
    **dict.fromkeys(["loops", "records", "records_cell", "imap"], "loops.py"),
    "model": "model_cells.py",
    "night": "night.py",
}
"""For these groups, another script takes the place of `workloads.py`."""


@dataclass(frozen=True)
class Row:
    """One measurement.

    Parameters
    ----------
    group
        The rows of a group run in one process for each side, in the order of `ROWS`.
    rivals
        The other sides, separated by spaces. The ratio refers to the first one.
    once
        The row takes long, so it has only one round.
    reason
        Shown if RustRay loses. State only a cause that a profile or a separate measurement has shown.
    """

    key: str
    title: str
    unit: str
    group: str
    rivals: str = ""
    once: bool = False
    reason: str = ""

    @property
    def sides(self) -> list[str]:
        return ["rustray", *self.rivals.split()]

    @property
    def more_is_better(self) -> bool:
        return self.unit.endswith(("/s", "times"))


FORKS = "`Pool` only forks the program."
COMPARES = "Each call looks for changes. Ray keeps the first value."
COPIES_MODEL = "Each cell gets a new copy of the model and its tokenizer, and compares it afterwards."
RECORDS_FILES = "A map records the version of each file, for the cache and resume."
OWN_PICKLES = "Each input and each value has its own pickle. joblib pickles a whole batch at once."
SENDS_ARRAYS = "Each array goes to the kernel, which writes it in the order of the loop."
READS_INPUTS = "The kernel alone reads the inputs, and writes each result in the order of the loop."
WATCHES_GROUPS = (
    "The kernel cuts the groups before the start, and workers check that each group is unchanged."
)
LOADS_VARIABLES = "Each worker loads the variable, and checks that it is unchanged."
STARTS = "The cluster starts, and imports the notebook's packages for later workers meanwhile."
ALL = "pool dask ray frisky"


def _map(key: str, title: str, *, once: bool = False, reason: str = "") -> Row:
    return Row(key, title, "s", group=key, rivals="pool", once=once, reason=reason)


def _code(name: str, title: str, *, reason: str = "") -> Row:
    return Row(f"code_{name}", f"24 elements with {title}", "s", "code", "pool loky", reason=reason)


def _with_files(name: str, title: str, *, reason: str = RECORDS_FILES) -> Row:
    return Row(f"typical_{name}", f"a cell that {title}", "ms", "typical_files", "loky", reason=reason)


def _with_values(name: str, title: str, *, reason: str = "") -> Row:
    return Row(f"typical_{name}", f"a cell that {title}", "ms", "typical_values", "loky", reason=reason)


def _loop(key: str, title: str) -> Row:
    return Row(key, title, "ms", "loops", "loky")


def _added_line(name: str, title: str, *, reason: str = "") -> Row:
    return Row(f"line_{name}", f"a loop that {title}", "s", "line", "plain loky", reason=reason)


def _short(name: str, title: str, *, reason: str = "") -> Row:
    return Row(f"line_{name}", f"a loop that {title}", "s", "short", "plain usual_loky loky", reason=reason)


def _in_readme(name: str, title: str, *, reason: str = "") -> Row:
    rivals = "plain usual_loky loky pool"
    return Row(f"line_long_{name}", f"a loop that {title}", "s", "readme", rivals, reason=reason)


WIDE_LOOPS = {
    "5_ms": "8,000 iterations of 5 ms",
    "ode": "384 solutions of `solve_ivp`",
    "prints": "2,000 iterations that print",
    "images": "1,280 image files",
    "ordered": "768 tables with `pd.concat` and a best score",
    "groups": "2,000 groups of a table",
    "sum_2MB": "a sum of 384 arrays of 2 MB",
    "records": "240 look-ups in 300,000 records",
    "table_grid": "a product of 64 fits on a table with text",
}


def _sleeping(name: str, title: str, group: str = "wide") -> Row:
    rivals = "loky pool" if name in ("ordered", "sum_2MB") else "pool"
    return Row(f"wide_{name}", f"{title}, with sleeping iterations", "times", group, rivals)


def _estimates(cores: int) -> list[Row]:
    return [
        Row(f"wide_{name}_at_{cores}", f"{title}, estimated for {cores} cores", "times", "wide", "pool")
        for name, title in WIDE_LOOPS.items()
    ]


def _drop_ins(key: str, title: str) -> list[Row]:
    return [
        _loop(f"{key}_executor", f"{title}, with our `Executor`"),
        _loop(f"{key}_joblib", f"{title}, with our joblib backend"),
    ]


def _reading(key: str, action: str) -> Row:
    return Row(key, f"300 tasks that {action}", "s", "tasks", "ray", reason=COMPARES)


def _day(key: str, title: str, unit: str) -> Row:
    return Row(f"day_{key}", title, unit, "day", "whole", once=True)


def _many_workers(count: int) -> list[Row]:
    group = f"width_{count}"
    return [
        Row(f"sleep_{count}", f"{count} workers, elements of 1 s", "ms", group, "dask"),
        Row(f"short_{count}", f"{count} workers, elements of 10 ms", "ms", group, "dask"),
        Row(f"print_{count}", f"{count} workers, elements of 1 s that print ten lines", "ms", group),
    ]


def _large_values(engine: str) -> list[Row]:
    reads = f"on {SIDES[engine]}, three maps that read 100 MB"
    results = f"on {SIDES[engine]}, 200 MB of results"
    group = f"on_{engine}"
    return [
        Row(f"{engine}_reads_seconds", reads, "s", group, engine),
        Row(f"{engine}_reads_own_cpu", f"{reads}: the program's CPU", "s", group, engine),
        Row(f"{engine}_reads_cpu", f"{reads}: CPU of all processes", "s", group, engine),
        Row(f"{engine}_reads_traffic", f"{reads}: traffic", "MB", group, engine),
        Row(f"{engine}_results_seconds", results, "s", group, engine),
        Row(f"{engine}_results_traffic", f"{results}: traffic", "MB", group, engine),
    ]


TYPICAL = "Typical map cells: the CPU time of all processes"
IN_README = "The loops of the README"
ADDED_LINE = "Plain loops with one added line"
SLEEPING = "Loops with 16 workers and sleeping iterations"
AT_16 = "Estimates for 16 cores"
AT_64 = "Estimates for 64 cores"
PREFACES = {
    SLEEPING: """\
**These are not speed-ups of real computations.** Each iteration makes its real calls, and then sleeps for most of its
length. So 16 workers fit on a small machine. A value is the plain loop's CPU time plus its sleeps, divided by the time
on the clock. The workers share the few real cores, so rows with much CPU time are too low.
""",
    AT_16: """\
**These speed-ups are estimated, and not measured.** They come from the CPU times of the sleeping loops above. The
estimate gives each process its own core. It ignores waiting, an uneven end, and the limited speed of the memory.
""",
    AT_64: "**These speed-ups are estimated in the same way,** from the same runs with 16 workers.\n",
}
ITERATIONS_US = 30, 100, 1000
WITH_MEAN = TYPICAL, ADDED_LINE, AT_16, AT_64
"""The page also has the geometric mean of each of these sections."""
# fmt: off
SECTIONS = {
    IN_README: [
        _in_readme("forests", "cross-validates 14 random forests"),
        _in_readme("ode", "solves 56 differential equations"),
        _in_readme("spots", "counts the spots in 110 images"),
        _in_readme("csv_files", "summarizes 200 CSV files"),
        _in_readme("texts", "searches a list of 600,000 texts", reason=LOADS_VARIABLES),
        _in_readme("records", "reads a dict of 300,000 records", reason=LOADS_VARIABLES),
        _in_readme("nest", "runs 3 × 120 trials, with `--map trial`"),
        _in_readme("frames", "scores 1,500 quick video frames from a generator", reason=READS_INPUTS),
    ],
    "Short loops: five ordinary ones, two with very short iterations, and a first loop": [
        _short("forests", "cross-validates 4 random forests"),
        _short("ode", "solves 8 differential equations"),
        _short("spots", "counts the spots in 24 images"),
        _short("csv_files", "summarizes 80 CSV files"),
        _short("bootstrap", "resamples a median 240 times"),
        _short("small_groups", "fits 700 small groups of a table", reason=WATCHES_GROUPS),
        _short("short_texts", "scores 30,000 short texts", reason=READS_INPUTS),
        _short("first_loop", "solves the 8 equations in a new kernel, and starts the workers", reason=STARTS),
    ],
    ADDED_LINE: [
        _added_line("image_sum", "adds up 1,500 images of 2 MB", reason=SENDS_ARRAYS),
        _added_line("histogram", "adds up 12,000 histograms of 80 kB", reason=SENDS_ARRAYS),
        _added_line("memmap", "fills a memory map with 900 images", reason=SENDS_ARRAYS),
        _added_line("grid", "fills a grid of 1,200 × 400 numbers"),
        _added_line("iterrows", "fits 3,000 rows of `iterrows`"),
        _added_line("groupby", "fits 2,100 groups of a table", reason=WATCHES_GROUPS),
        _added_line("frames", "scores 240 video frames from a generator"),
        _added_line("big_dict", "reads a dict of 300,000 records", reason="Workers check that the dict is unchanged."),
        _added_line("uneven", "has ten iterations of uneven length"),
        _added_line("blas", "solves 48 systems with BLAS, which uses all cores already"),
        _added_line("numba", "calls a Numba function"),
        _added_line("generator", "scores 90,000 short texts from a generator", reason=READS_INPUTS),
    ],
    "From which length of an iteration the line pays": [
        _added_line(f"{length}_us", f"has iterations of {length / 1000:g} ms") for length in ITERATIONS_US
    ],
    "The memory of plain loops: the peak of all processes, above the level before the loop": [
        Row("line_image_sum_memory", "memory for the sum of 3 GB of images", "MB", "line", "plain loky",
            reason=SENDS_ARRAYS),
    ],
    SLEEPING: [
        *(_sleeping(name, title) for name, title in WIDE_LOOPS.items()),
        _sleeping("threads", "five folds of a simulated model with 16 threads"),
        _sleeping("even", "32 equal lengths", "wide_shapes"),
        _sleeping("rising", "400 rising lengths", "wide_shapes"),
        _sleeping("falling", "400 falling lengths", "wide_shapes"),
        _sleeping("mostly_done", "2,000 skipped inputs before 64 long ones", "wide_shapes"),
        _sleeping("nested", "3 × 64 nested inputs, which only `Pool` gets as one list", "wide_shapes"),
    ],
    AT_16: _estimates(16),
    AT_64: _estimates(64),
    "Real work": [
        Row("grid_search", "a first `GridSearchCV` of 40 small forests", "s", "joblib", "loky dask ray"),
        Row("first_fits", "the first four small fits with pandas and scikit-learn", "s", "fits", "loky pool dask ray",
            reason=FORKS),
        Row("worker_memory", "private memory of a worker after such fits", "MiB", "fits", "loky pool dask ray",
            reason=FORKS),
        _map("table_groups", "a statistic for 5,000 groups of a DataFrame"),
        Row("matrices_1000", "a product of matrices with 1,000 rows", "s", "matrices", "one_core"),
        Row("matrices_2000", "a product of matrices with 2,000 rows", "s", "matrices", "one_core"),
        Row("matrices_4000", "a product of matrices with 4,000 rows", "s", "matrices", "one_core"),
        Row("image_1080p", "a filter on a 1080p image", "s", "images", "one_core"),
        Row("image_2k", "a filter on a 2K image", "s", "images", "one_core"),
        Row("image_4k", "a filter on a 4K image", "s", "images", "one_core"),
        Row("primes", "the primes among 320 million numbers", "s", "primes", "one_core"),
    ],
    TYPICAL: [
        _with_files("csv", "reads 600 CSV files with pandas"),
        _with_files("npz", "reads 1,000 NumPy files"),
        _with_files("png", "reads 1,000 small images"),
        _with_files("json", "reads 3,000 JSON files"),
        _with_files("pathlib", "reads 3,000 JSON files, with `Path` objects as inputs"),
        _with_files("convert", "converts 1,000 NumPy files"),
        _with_files("metadata", "reads 150 files and a dict of 8,000 records", reason=""),
        _with_files("savefig", "saves 8 figures", reason=""),
        _with_files("prints", "prints 1,000 lines", reason=""),
        _with_files("logs", "logs 1,000 warnings", reason=""),
        _with_values("bootstrap", "draws 4,000 bootstrap samples"),
        _with_values("groups", "gets a list of 500 groups of a DataFrame", reason=OWN_PICKLES),
        _with_values("filter", "filters a DataFrame 300 times"),
        _with_values("frames", "returns 800 small DataFrames", reason=OWN_PICKLES),
        _with_values("spectra", "returns 300 spectra"),
        _with_values("fits", "returns 800 results of `curve_fit`"),
        _with_values("scores", "returns 4,000 dicts of NumPy numbers", reason=OWN_PICKLES),
        _with_values("configs", "gets and returns 1,000 dataclasses", reason=OWN_PICKLES),
        _with_values("dicts", "gets and returns 1,000 nested dicts"),
        _with_values("ttest", "returns 400 results of `ttest_ind`"),
        _with_values("package", "calls a local package of 100 modules"),
    ],
    "The same code in a worker": [
        _code("arrays", "five NumPy simulations"),
        _code("objects", "20,000 small dicts and JSON"),
        _code("deep_copies", "`copy.deepcopy`",
              reason="A map observes files with an audit hook, which Python also calls for each `id()`."),
        _code("files", "1,000 small files", reason=RECORDS_FILES),
        _code("log_lines", "3,000 lines of `logging`",
              reason="A map observes files with an audit hook, which Python also calls when a line reads frames."),
    ],
    "Optimisers and samplers": [
        _loop("emcee_map", "a step of emcee: two maps of 16 short calls"),
        _loop("evolution_map", "a step of SciPy's `differential_evolution`"),
        _loop("milliseconds_map", "a map of 32 calls of 1 ms"),
        _loop("parameter_map", "a map of 32 tiny calls with a new parameter"),
        *_drop_ins("emcee", "a step of emcee"),
        *_drop_ins("evolution", "a step of `differential_evolution`"),
        *_drop_ins("neat", "150 genomes of NEAT"),
        Row("records_map", "a map that reads 200,000 records", "ms", "records", "loky"),
        Row("records_memory", "further memory of all processes for this map", "MiB", "records", "loky"),
        Row("dict_pool", "40 calls that read a dict of 100,000 keys, with our `Pool`", "ms", "records", "loky"),
        Row("dict_joblib", "40 calls that read this dict, with our joblib backend", "ms", "records", "loky"),
        Row("table_imap", "300 calls of our `Pool.imap` that read a dict of 50,000 tuples", "ms", "imap", "map"),
        Row("records_cell", "a cell that reads 200,000 records", "ms", "records_cell", "loky"),
    ],
    "Maps": [
        Row("tiny_map", "a map of 500,000 tiny calls", "s", "maps", "pool"),
        Row("cell_map", "`%%remote --map` of 50,000 tiny elements", "s", "cells", "pool"),
        Row("joblib_calls", "5,000 tiny calls through joblib", "s", "joblib", "loky"),
        _map("array_rows", "200,000 rows of 50 numbers as inputs"),
        _map("large_results", "2,000 results of 200 KB, then `np.stack`"),
        _map("dict_results", "200,000 small dicts as results, then a DataFrame"),
        Row("look_ups", "`--map` of 200 look-ups in a dict of 200,000 keys", "s", "cells", "loky"),
        _map("large_dict", "200 elements of 10 ms that read a dict of a million keys",
             reason="Each worker unpickles the dict. `Pool` inherits it, and sees no later change."),
        _map("large_table", "400 elements of 10 ms that read a DataFrame of 5 million rows"),
        _map("uneven_sleeps", "2,000 sleeps of very different lengths, 16 workers", once=True),
        _map("many_workers", "20,000 sleeps of 10 ms, 64 workers", once=True),
        Row("program_cpu", "the program's CPU for each of 20,000 sleeps", "µs", "many_workers", "pool", once=True),
        Row("iterator_cpu", "the program's CPU for each of 30,000 streamed FASTQ reads", "µs", "iterator", "loky"),
        Row("cached_first", "a cached map of 5,000 small results: first run", "s", "cached", "loky"),
        Row("cached_second", "a cached map of 5,000 small results: second run", "s", "cached", "loky"),
        Row("records_resume", "a map that reads 200,000 dicts, with `resume=True`", "s", "hashes", "loky"),
        Row("records_hit", "a cached map that reads 200,000 dicts: hit", "s", "hashes", "memory"),
        Row("text_arrow_first", "CPU of a cached map on 200,000 rows with Arrow strings: first run", "s", "text",
            "memory"),
        Row("text_arrow_hit", "CPU of a cached map on 200,000 rows with Arrow strings: hit", "s", "text",
            "memory"),
        Row("text_object_first", "CPU of a cached map on 200,000 rows with object strings: first run", "s", "text",
            "memory"),
        Row("text_object_hit", "CPU of a cached map on 200,000 rows with object strings: hit", "s", "text",
            "memory"),
    ],
    "A map that waits for a service": [
        Row("waiting_seconds", "2,000 HTTP calls of 0.2 s, 100 at a time", "s", "waiting", "gather processes"),
        Row("waiting_memory", "memory of all processes during 2,000 HTTP calls", "MiB", "waiting", "gather processes",
            reason="`gather` needs no cluster."),
    ],
    "A night of eight hours": [
        Row("night_idle", "CPU time of an idle cluster", "min", "night", "dask"),
        Row("night_cell", "CPU time while one cell sleeps", "min", "night"),
        Row("night_hours", "CPU time of a map whose elements sleep for an hour", "min", "night", "dask"),
        Row("night_seconds", "CPU time of a map whose elements sleep for a second", "min", "night", "dask"),
        Row("night_login", "CPU time on a login node, with elements of an hour on two other nodes", "min", "night"),
        Row("night_messages", "messages to the page in a minute, with elements of an hour", "messages", "night"),
    ],
    "A remote cell": [
        Row("cell_matrices", "a cell that multiplies two matrices of 5,000 x 5,000", "s", "cell", "kernel"),
        Row("table_day", "ten cells on a table of 0.5 GB", "s", "table", "kernel"),
        Row("table_day_cpu", "the CPU time of these cells", "s", "table", "kernel"),
        Row("table_day_memory", "the most memory between these cells", "MiB", "table", "kernel"),
        Row("model_cells", "six short cells and two maps with a model of transformers", "s", "model", "kernel",
            reason=COPIES_MODEL),
        Row("model_cpu", "the CPU time of five cells with this model", "s", "model", "kernel", reason=COPIES_MODEL),
        Row("cell_strings", "the CPU time of a cell that reads 300,000 Python strings", "s", "variables", "pickle"),
        Row("cell_dicts", "the CPU time of a cell that reads 100,000 dicts", "s", "variables", "pickle"),
        Row("cell_instances", "the CPU time of a cell that reads 50,000 instances", "s", "variables", "pickle"),
    ],
    "The cost of a task": [
        Row("first_result", "from `import` to the first result", "s", "tasks", f"loky {ALL}",
            reason="RustRay also starts a node with its store and scheduler. `Pool` only forks the program."),
        Row("idle_memory", "memory of all idle processes", "MiB", "tasks", ALL, reason=FORKS),
        Row("one_by_one", "empty tasks, one at a time", "/s", "tasks", ALL),
        Row("many_at_once", "empty tasks, many at once", "/s", "tasks", ALL),
        Row("calls_one_by_one", "empty actor calls, one at a time", "/s", "tasks", "ray"),
        Row("calls_at_once", "empty actor calls, many at once", "/s", "tasks", "ray"),
        Row("wait_loop", "`done, rest = wait(rest)` over 3,000 refs", "s", "tasks", "ray"),
        Row("chain", "a chain of 2,000 dependent tasks", "s", "tasks", "frisky"),
        Row("stencil", "a stencil of 2 x 1,000 tasks of 100 µs (ideal: 0.1 s)", "s", "tasks", "frisky"),
        Row("metg", "the smallest task at which the stencil reaches 50 % efficiency (METG)", "µs", "tasks",
            "frisky ray"),
        Row("quick_beside_long", "an empty task while all cores run tasks of 1 s", "ms", "tasks", "ray"),
        Row("other_node", "empty tasks on another node, one at a time", "/s", "nodes"),
    ],
    "Tasks that read variables": [
        _reading("global_array", "read a global array of 8 MB"),
        _reading("global_table", "read a DataFrame of 100,000 rows"),
        _reading("global_dict", "read a dict of 50,000 words"),
        _reading("global_forest", "read a forest of 50 trees"),
        _reading("local_package", "use NetworkX as a local package"),
    ],
    "Large data and limits": [
        Row("same_argument", "stored for 120 calls with the same table of 4 MiB", "MiB", "rest", once=True),
        Row("idle_actors", "CPU of 300 idle actors and their node", "% of a core", "rest", once=True),
        Row("many_arguments", "a task with 10,000 refs as arguments", "s", "store", "ray", once=True),
        Row("many_results", "a task with 3,000 results", "s", "store", "ray", once=True),
        Row("million_tasks", "a million queued tasks", "s", "store", once=True),
        Row("put_large", "`put` of 100 MB into memory that the store has used before", "GB/s", "store", "ray",
            once=True),
        Row("get_large", "`get` of 100 MB, without reading it", "µs", "store", "ray", once=True),
        Row("write_through", "write 1.6 GB through a store of 0.5 GB", "GB/s", "store", "ray", once=True),
        Row("read_through", "read 1.6 GB through a store of 0.5 GB", "GB/s", "store", "ray", once=True),
    ],
    "Many workers: the central CPU time for one element": [
        *_many_workers(2),
        *_many_workers(64),
        *_many_workers(256),
    ],
    "Maps on Dask, on Ray and over SSH": [
        *_large_values("dask"),
        Row("dask_threads_seconds", "on 64 Dask threads, 256 elements of 0.2 s", "s", "on_threads", "dask"),
        *_large_values("ray"),
        Row("ssh_paths_seconds", "over SSH, 150 elements that read a file", "s", "over_ssh", "numbers"),
        Row("ssh_results_seconds", "over SSH, 150 results of 200 kB", "s", "over_ssh", "numbers"),
    ],
    "A day over SSH": [
        _day("seconds", "three runs of a notebook over a slow SSH link", "s"),
        _day("first", "the first of these runs", "s"),
        _day("restart", "the second run, after a restart of the kernel", "s"),
        _day("new_cluster", "the third run, with a new cluster", "s"),
        _day("up", "the traffic of the three runs to the server", "MB"),
        _day("down", "the traffic of the three runs from the server", "MB"),
        Row("new_data_up", "200 MB of new data to the server, on a link without a limit", "s", "new_data", "whole"),
        Row("new_data_down", "200 MB of new data from the server, on this link", "s", "new_data", "whole"),
    ],
}
# fmt: on
ROWS = [row for rows in SECTIONS.values() for row in rows]
