"""Turns results.json into the tables of RESULTS.md and README.md."""

from __future__ import annotations

import re
import statistics
from pathlib import Path
from typing import NamedTuple, TypedDict

from rows import IN_README, PREFACES, ROWS, SECTIONS, SIDES, WITH_MEAN, Row

HERE = Path(__file__).resolve().parent
QUIET_CORES = 0.25
"""A machine is quiet if other programs use less than this."""
LOSS = 0.95
"""A ratio between this and 1 is within the noise."""
BEST_RIVALS = {"loky": "tuned", "pool": "`Pool`"}
"""The README shows the faster one of these sides."""
FIRST_RECENT = 0, 10
"""The rows of older versions have their own part of the page."""


class Measured(TypedDict):
    """One row. `samples` has the values of each side by round. `busy_cores` is the load before its processes."""

    version: str
    date: str
    machine: str
    busy_cores: float
    samples: dict[str, list[float]]


class Pair(NamedTuple):
    """The values of RustRay and of one rival in one round. Pairs sort by `ratio`: how many times better RustRay is."""

    ratio: float
    ours: float
    theirs: float
    side: str


Results = dict[str, Measured]

INTRODUCTION = """\
# Benchmark results

<!-- benchmarks/compare.py writes this page from results.json. Do not edit it. -->

The ratio shows how many times better RustRay is than the first system under "others".
Below 1x, [RustRay loses](#where-rustray-loses). Each round measures both systems. A row shows the two values of
the round with the median ratio, and the range of the ratios in all rounds. The last column is the version of RustRay.
"""
HEAVY_LOOPS = """\
## Loops with large variables or slow imports

[heavy_loops.py](heavy_loops.py) runs each loop twice in a new kernel, with 2 workers. The first run includes their
start. The table has the medians of three rounds with RustRay 0.12.0, on 2 cores. `Pool` is forked in the cell, so it
copies nothing.

| the loop reads | plain | first run | second run | `Pool` |
| --- | ---: | ---: | ---: | ---: |
| a dict of 300,000 records | 3.00 s | 4.67 s | 2.73 s | 1.68 s |
| a graph with 300,000 edges | 2.33 s | 3.01 s | 2.33 s | 1.30 s |
| 600,000 texts | 3.59 s | 2.93 s | 2.55 s | 1.89 s |
| a fitted forest of 80 MB | 4.17 s | 4.55 s | 2.69 s | 2.20 s |
| a network of 100 MB | 2.00 s | 4.07 s | 1.78 s | 3.16 s |
| a function of Numba | 3.05 s | 2.54 s | 1.79 s | 1.59 s |
| 500 groups of a table | 3.73 s | 4.07 s | 2.33 s | 2.11 s |

Each worker loads its own copy of the variables, and checks that it stays unchanged. So 16 new workers need 42 s of
CPU time and 4.3 GB for the records, where `Pool` needs 4.1 s and 0.5 GB. For the graph, they need 29 s and 3.7 GB,
against 3.3 s and 0.7 GB.
"""
OLDER = """\
## Figures of versions before 0.10

We have not measured these rows again. The present version may be faster or slower.
"""
SLOW_LINKS = """\
### Slow links

[slow_link.py](slow_link.py) sends 100 MB between hosts in network namespaces, without and with compression. The table
is a DataFrame with repeated values, which shrinks to a seventh. The SSH rows are the median of five pairs with
RustRay 0.8.0, on a link that has not seen the data. Each other row is a single pair with RustRay 0.6.0.

| link | data | without | with | ratio |
| --- | --- | ---: | ---: | ---: |
| SSH, 100 Mbit/s | table | 8.64 s | 2.47 s | 3.5x |
| SSH, 100 Mbit/s | random | 8.61 s | 8.91 s | 0.97x |
| two nodes, 100 Mbit/s | table | 8.77 s | 1.87 s | 4.7x |
| two nodes, 100 Mbit/s | random | 8.56 s | 8.61 s | 0.99x |
| two nodes, no limit | table | 0.734 s | 0.517 s | 1.4x |
| two nodes, no limit | random | 0.345 s | 0.284 s | 1.2x |
| two nodes on one machine | table | 0.447 s | 0.429 s | 1x |
| two nodes on one machine | random | 0.313 s | 0.313 s | 1x |

On one machine, both versions run the same code. Random data does not shrink, so its 1.2x is noise.
A fast link between overloaded machines can look slow, and then compression costs time.
"""
PROJECT_COPY = """\
### A project on a shared file system

[project_copy.py](project_copy.py) runs tasks on two nodes that share a copy of the project through FUSE mounts. Each
of a map's 24 elements works for 0.1 s, writes a file and renames it. The times come from a single run of RustRay 0.6.0.

| work | 20 files | 1,500 files |
| --- | ---: | ---: |
| the first task | 0.61 s | 2.00 s |
| the first map | 1.17 s | 2.19 s |
| the second map | 0.99 s | 1.58 s |

A large project is slower: each new worker checks each file once, and so does the driver when a map starts.
"""
METHOD = """\
## Method

```
pip install -e ".[examples]" --group bench
python benchmarks/compare.py                        # all rows; the first round takes about 30 minutes
python benchmarks/compare.py --only chain,stencil   # some rows; the others keep their values
```

- Each system has two workers and runs in a new process. Libraries use one thread. [workloads.py](workloads.py) has
  the code, which checks the results.
- RustRay and the first system under "others" run in turns. With an even number of rounds, the worse of the two middle
  ratios counts. Further systems usually run once. Otherwise their values are medians.
  Short work is repeated for 0.6 s in each process.
- Compare values only within a row. The machine is virtual, and its speed varies by a factor of up to two.
  [results.json](results.json) has all samples, and the date and the versions of each row.
- The environment does not have `rfc3987-syntax`. JupyterLab installs this package, and it
  delays each process of Ray 2.60.1.
- The environment does not have PyArrow, so pandas keeps each string as a Python object. Only the four rows of
  [cached_table.py](cached_table.py) are measured with it: install it last, and use `--only text`.
- "joblib" is its default backend, loky. For the look-ups, it has `batch_size=100`, which is faster than its default.
  `Pool` is `multiprocessing.Pool` with forks, in a script.
- [shapes.py](shapes.py) has the maps. `Pool` has started before the clock runs, and has inherited the global data. Rows
  and groups are its inputs, too. It is faster if you pass it indices into an inherited array.
- [loops.py](loops.py) has the optimisers and samplers. For the map of records, joblib is tuned by hand to one batch for
  each worker. The cell is compared with one call of loky's executor.
- [cached_map.py](cached_map.py) and [cached_table.py](cached_table.py) compare `cache=True` with `joblib.Memory`.
- [cached_records.py](cached_records.py) does the same for a list of dicts, and also measures `resume=True`.
- [typical_maps.py](typical_maps.py) runs the cells of [typical_cells.py](typical_cells.py) with `%%remote --map`, and
  the same code with joblib in eight equal batches. The time includes the card and the table that a cell shows.
- [added_line.py](added_line.py) runs the loops of [plain_loops.py](plain_loops.py) as they are, and with the line
  `%%remote --map`. For joblib, each loop is rewritten by hand, mostly into one block for each worker. The workers have
  done their imports, and the plain loop's BLAS may use all cores. The loops of [ordinary_loops.py](ordinary_loops.py)
  also run with joblib as people write it: `Parallel(2)(delayed(f)(x) for x in xs)`. They may be measured with PyArrow.
  The README's loops are in [long_loops.py](long_loops.py). They also run with a `Pool` that is forked in the cell.
  No worker has seen their variables. With the dict of records, the usual joblib needs minutes, so it runs only once.
  Only the first loop of a new kernel includes `rustray.init`, and on both sides the start of the workers.
- [wide_loops.py](wide_loops.py) runs the loops of [wide_cells.py](wide_cells.py) with 16 workers whose iterations
  mostly sleep. Its figures for 16 and 64 cores are estimates. `Pool` is forked in the cell, and runs in every round
  only for the product of fits. The plain loop runs once.
- [user_code.py](user_code.py) maps the functions of [everyday.py](everyday.py). The program has handled a table before
  `Pool` forks it. Otherwise, `Pool` would need new pages for each temporary array.
- [model_cells.py](model_cells.py) embeds sentences with MiniLM, after a pause for the warm workers.
- [record_map.py](record_map.py) maps a quick function over the reads of a FASTQ file.
- [waiting_map.py](waiting_map.py) maps an async function. "100 worker processes" is RustRay with a blocking function.
- [night.py](night.py) measures all processes for ten seconds while the work only sleeps, and scales that to eight
  hours. RustRay shows its card, and Dask shows no progress.
- [engines.py](engines.py) compares maps with the engine's own calls on the same cluster. Traffic counts once for each
  link. The SSH link has a round trip of 100 ms, and its rows need root.
- [ssh_day.py](ssh_day.py) runs a notebook of 23 cells through a real sshd, at 20 Mbit/s up and 100 down. It needs root.
  The other side is no rival: it is RustRay with a link that sends each value whole, as before version 0.8.
- [example_programs.py](example_programs.py) has the matrices, images and primes of `examples/`. Their ratio is the
  speed-up of two workers. An image has at most 16 tiles. Here and in `user_code.py`, one program runs all sides in
  turns, for at least five rounds.
- [many_workers.py](many_workers.py) maps sleeping elements from a kernel. It adds the CPU times of the kernel, the cell
  server, the notebook's node and the head. For Dask, it adds the kernel and the scheduler. Dask's workers are threads,
  up to 32 in a process. One system runs after the other.
- Before the first fits and the grid search, the program has imported its libraries, and all workers have run an empty
  task. RustRay then gets a few seconds for its [warm workers](../docs/clusters.md#warm-workers), as while a user
  writes the next cell. Without this pause, its workers import the libraries, too. With other systems, you can do
  these imports in advance by hand.
- The data that does not fit into the store is read from the system's cache of files, not from the disk.
- 10,000 arguments, 3,000 results and a million queued tasks are the limits that Ray states for one node. Ray's
  million would take ten minutes here, so it is left out.

[failover.py](failover.py) measures the loss of the leading head, and [scale.py](scale.py) measures the scheduler with
thousands of simulated nodes.
"""


def _samples(results: Results, row: Row, side: str) -> list[float]:
    return results[row.key]["samples"].get(side, []) if row.key in results else []


def _number(value: float, digits: int = 3) -> str:
    if value >= 100:
        return f"{value:,.0f}"
    if value >= 10:
        return f"{value:.3g}"
    return f"{value:.{digits}g}"


def _value(row: Row, value: float) -> str:
    return f"{_number(value)} {row.unit}".replace(" /s", "/s")


def _times(ratio: float) -> str:
    return f"{_number(ratio, digits=2)}x"


def pairs_with(results: Results, row: Row, side: str) -> list[Pair]:
    """Return a pair for each round. A side that has run once is paired with RustRay's median."""
    ours, theirs = _samples(results, row, "rustray"), _samples(results, row, side)
    if not (ours and theirs and all(ours) and all(theirs)):
        return []
    if len(theirs) == 1:
        ours = [statistics.median(ours)]
    return [
        Pair(ratio=one / other if row.more_is_better else other / one, ours=one, theirs=other, side=side)
        for one, other in zip(ours, theirs, strict=False)
    ]


def median_pair(pairs: list[Pair]) -> Pair:
    """Return the pair with the median ratio. Of two in the middle, it is the worse one for RustRay."""
    return sorted(pairs)[(len(pairs) - 1) // 2]


def _median_pairs(results: Results, row: Row) -> list[Pair]:
    """Return one pair for each rival."""
    return [median_pair(pairs) for side in row.sides[1:] if (pairs := pairs_with(results, row, side))]


def table(header: list[str], lines: list[list[str]]) -> str:
    rule = ["---", *["---:"] * (len(header) - 1)]
    return "".join(f"| {' | '.join(line)} |\n" for line in [header, rule, *lines])


def _measured(results: Results, rows: list[Row]) -> list[Row]:
    return [row for row in rows if _samples(results, row, "rustray")]


def _line(results: Results, row: Row) -> list[str]:
    rivals = [side for side in row.sides[1:] if _samples(results, row, side)]
    values = {side: statistics.median(_samples(results, row, side)) for side in ["rustray", *rivals]}
    ratio = ratio_range = ""
    if rivals and (pairs := pairs_with(results, row, rivals[0])):
        pair = median_pair(pairs)
        values |= {"rustray": pair.ours, pair.side: pair.theirs}
        ratio = _times(pair.ratio)
        if len(pairs) > 1:
            ratio_range = f"{_times(min(pairs).ratio)} to {_times(max(pairs).ratio)}"
    others = "; ".join(f"{SIDES[side]} {_value(row, values[side])}" for side in rivals)
    rounds = len(_samples(results, row, "rustray"))
    version = results[row.key]["version"]
    return [row.title, _value(row, values["rustray"]), others, ratio, ratio_range, str(rounds), version]


def conditions(results: Results, rows: list[Row]) -> str:
    """Say when and where the rows were measured. After a full run, they have one date and one machine."""
    measured = [results[row.key] for row in _measured(results, rows)]
    if not measured:
        return "Nothing is measured yet.\n"
    dates = sorted({entry["date"] for entry in measured})
    when = f"on {dates[0]}" if len(dates) == 1 else f"from {dates[0]} to {dates[-1]}"
    described = {entry["machine"] for entry in measured}
    # A run of some rows need not have all rivals installed.
    shorter = {first for first in described for second in described if second.startswith(f"{first}, ")}
    machines = "; or ".join(sorted(described - shorter))
    versions = ", ".join(sorted({entry["version"] for entry in measured}))
    text = f"Measured {when} with RustRay {versions}: {machines}.\n"
    if busy := sum(entry["busy_cores"] >= QUIET_CORES for entry in measured):
        text += f"**Other programs used the machine during {busy} of the rows.**\n"
    return text


def _mean(results: Results, rows: list[Row]) -> str:
    ratios = [_median_pairs(results, row)[0].ratio for row in rows]
    mean = _times(statistics.geometric_mean(ratios))
    without_best = _times(statistics.geometric_mean(sorted(ratios)[:-1]))
    text = f"The geometric mean of these {len(ratios)} ratios is **{mean}**."
    return f"{text} Without the best row, it is {without_best}.\n"


def tables(results: Results, rows: list[Row], heading: str = "##") -> str:
    parts = [conditions(results, rows)]
    for title, section in SECTIONS.items():
        if shown := [row for row in _measured(results, section) if row in rows]:
            lines = [_line(results, row) for row in shown]
            parts.append(f"{heading} {title}\n")
            if title in PREFACES:
                parts.append(PREFACES[title])
            parts.append(table(["work", "RustRay", "others", "ratio", "range", "rounds", "version"], lines))
            if title in WITH_MEAN and len(shown) > 1:
                parts.append(_mean(results, shown))
    return "\n".join(parts)


def losses(results: Results, rows: list[Row], title: str) -> str:
    """List each row in which any other side is better. The largest loss comes first."""
    lines = []
    for row in rows:
        for pair in _median_pairs(results, row):
            if pair.ratio < LOSS:
                line = (
                    f"- {row.title}: {SIDES[pair.side]} is **{_number(1 / pair.ratio, digits=2)} times** better, "
                    f"with {_value(row, pair.theirs)} against {_value(row, pair.ours)}. {row.reason}"
                )
                lines.append((pair.ratio, line.rstrip()))
    return f"{title}\n\n" + "".join(f"{line}\n" for _ratio, line in sorted(lines))


def _is_recent(measured: Measured) -> bool:
    return tuple(map(int, measured["version"].split(".")[:2])) >= FIRST_RECENT


def results_page(results: Results) -> str:
    recent = [row for row in _measured(results, ROWS) if _is_recent(results[row.key])]
    older = [row for row in _measured(results, ROWS) if row not in recent]
    parts = [INTRODUCTION, tables(results, recent), HEAVY_LOOPS]
    parts.append(losses(results, recent, "## Where RustRay loses"))
    if older:
        parts += [
            OLDER,
            tables(results, older, "###"),
            losses(results, older, "### Where these versions lose"),
        ]
    return "\n".join([*parts, SLOW_LINKS, PROJECT_COPY, METHOD])


def readme_table(results: Results) -> str:
    """Show the times of each loop in the round with its median gain. A side that has run once has only that time."""
    rows = _measured(results, SECTIONS[IN_README])
    lines = []
    for row in rows:
        pairs = pairs_with(results, row, "plain")
        median = median_pair(pairs)
        number = pairs.index(median)
        seconds = {}
        for side in row.sides:
            samples = _samples(results, row, side)
            seconds[side] = samples[min(number, len(samples) - 1)]
        best = min(BEST_RIVALS, key=seconds.__getitem__)
        times = [_value(row, seconds[side]) for side in ("plain", "rustray", "usual_loky")]
        rival = f"{_value(row, seconds[best])} ({BEST_RIVALS[best]})"
        lines.append([row.title.removeprefix("a loop that "), *times, rival])
    header = ["a loop that", "plain", "with the line", "joblib", "best rival"]
    return f"{table(header, lines)}\n{conditions(results, rows)}"


def pages(results: Results) -> dict[Path, str]:
    """Return the content of the two pages."""
    readme = HERE.parent / "README.md"
    between = re.compile(r"(?<=<!-- benchmarks -->\n\n).*(?=\n<!-- /benchmarks -->)", re.DOTALL)
    before, after = between.split(readme.read_text())
    return {HERE / "RESULTS.md": results_page(results), readme: before + readme_table(results) + after}
