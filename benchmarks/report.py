"""Turns results.json into the tables of RESULTS.md and README.md."""

from __future__ import annotations

import re
import statistics
from pathlib import Path
from typing import TypedDict

from rows import ROWS, SIDES, Row

HERE = Path(__file__).resolve().parent
QUIET_CORES = 0.25
"""A machine is quiet if other programs use less than this."""


class Measured(TypedDict):
    """One row. `samples` has the values of each side by round. `busy_cores` is the load before its processes."""

    date: str
    machine: str
    busy_cores: float
    samples: dict[str, list[float]]


class Results(TypedDict):
    """`notes` are written by hand: one line for each row whose target is not met."""

    notes: dict[str, str]
    rows: dict[str, Measured]


INTRODUCTION = """\
# Benchmark results

<!-- benchmarks/compare.py writes this page from results.json. Do not edit it. -->

```
pip install -e ".[bench]"
python benchmarks/compare.py                        # all rows, in about 25 minutes
python benchmarks/compare.py --only chain,stencil   # some rows; the others keep their values
```
"""
CACHED_MAP = """\
## A cached map

[cached_map.py](cached_map.py) runs a map of 10,000 small results twice, with `cache=True` and with `joblib.Memory`.
The ratio is the median of the pairs.

| run | RustRay | joblib | ratio | pairs |
| --- | ---: | ---: | ---: | ---: |
| first run | 0.20 s | 4.24 s | 19.8x | 3 |
| second run | 0.15 s | 1.60 s | 11.2x | 3 |
"""
SLOW_LINKS = """\
## Slow links

[slow_link.py](slow_link.py) sends 100 MB between hosts in network namespaces, without and with compression. The table
is a DataFrame with repeated values, which shrinks to a seventh. The ratio is the median of the pairs.

| link | data | without | with | ratio | pairs |
| --- | --- | ---: | ---: | ---: | ---: |
| SSH, 100 Mbit/s | table | 9.2 s | 2.6 s | 3.7x | 3 |
| SSH, 100 Mbit/s | random | 9.0 s | 9.1 s | 0.99x | 3 |
| two nodes, 100 Mbit/s | table | 9.8 s | 2.2 s | 4.6x | 3 |
| two nodes, 100 Mbit/s | random | 9.3 s | 9.4 s | 1.0x | 3 |
| two nodes, no limit | table | 1.8 s | 2.3 s | 0.87x | 5 |
| two nodes, no limit | random | 1.7 s | 1.7 s | 1.3x | 5 |
| two nodes on one machine | table | 1.9 s | 1.6 s | 1.3x | 7 |
| two nodes on one machine | random | 1.1 s | 1.5 s | 1.0x | 7 |

Other programs kept both cores busy, with a load of 8 to 27. So the last four rows are uncertain by about 30 %. On one
machine, both versions run the same code. A fast link between overloaded machines can look slow, and then compression
costs time.

## Dask as the engine

[engines.py](engines.py) compares maps with `client.scatter` and `client.map` on the same two workers. The figures are
medians of three runs. Bytes count once for each link: to the scheduler, and from there to each worker.

| work | figure | RustRay | Dask | ratio |
| --- | --- | ---: | ---: | ---: |
| three maps that read 100 MB | MB on all links | 301 | 301 | 1.0 |
| | CPU seconds of the program | 0.36 | 0.092 | 3.9 |
| | CPU seconds of all processes | 2.7 | 0.93 | 2.9 |
| 200 MB of results | MB on all links | 401 | 401 | 1.0 |
| 256 elements of 0.2 s on 64 threads | seconds | 4.5 | 1.4 | 3.3 |

RustRay compares the variable before each map, and gives each worker a new copy. Dask does neither. In the last row,
other programs kept both cores busy, and the CPU was the limit: an element costs 11 ms in all processes, against 3 ms.
"""
METHOD = """\
## Method

- Each system has two workers and runs in a new process. Libraries use one thread. [workloads.py](workloads.py) has
  the code, which checks the results.
- RustRay and the first system under "others" run in turns. The ratio is the median of these pairs, and shows how many
  times better RustRay is. The other systems run once. Short work is repeated for 0.6 s in each process. All values
  are medians.
- "joblib" is its default backend, loky. `Pool` is `multiprocessing.Pool` with forks.
- [shapes.py](shapes.py) has the maps. `Pool` has started before the clock runs, and has inherited the global data. Rows
  and groups are its inputs, too. It is faster if you pass it indices into an inherited array.
- The matrices and the images use the programs in `examples/`. Their ratio is the speed-up of two workers.
- Before the first fits and the grid search, the program has imported its libraries, and all workers have run an empty
  task. RustRay then gets 6 s for its [warm workers](../docs/scheduling.md#warm-workers), as while a user writes the
  next cell. Without this pause, its workers import the libraries, too. With other systems, you can do these imports
  in advance by hand.
- The data that does not fit into the store is read from the system's cache of files, not from the disk.
- 10,000 arguments, 3,000 results and a million queued tasks are the limits that Ray states for one node. Ray's
  million would take ten minutes here, so it is left out.

[failover.py](failover.py) measures the loss of the leading head, and [scale.py](scale.py) measures the scheduler with
thousands of simulated nodes.
"""


def _samples(results: Results, row: Row, side: str) -> list[float]:
    return results["rows"][row.key]["samples"].get(side, []) if row.key in results["rows"] else []


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}" if value >= 10 else f"{value:.2g}"


def _value(results: Results, row: Row, side: str) -> str:
    if not (samples := _samples(results, row, side)):
        return ""
    return f"{_number(statistics.median(samples))} {row.unit}".replace(" /s", "/s")


def ratio(results: Results, row: Row, side: str) -> float | None:
    """Return how many times better RustRay is. A side that has run once is compared with RustRay's median."""
    ours, theirs = _samples(results, row, "rustray"), _samples(results, row, side)
    if not (ours and theirs and all(ours) and all(theirs)):
        return None
    pairs = zip(ours if len(theirs) > 1 else [statistics.median(ours)], theirs, strict=False)
    return statistics.median(one / other if row.more_is_better else other / one for one, other in pairs)


def is_met(results: Results, row: Row) -> bool | None:
    """Return None if the row has no target or no measurement."""
    if row.at_most and (ours := _samples(results, row, "rustray")):
        return statistics.median(ours) <= row.at_most
    times = ratio(results, row, row.sides[1]) if row.target else None
    return None if times is None else times >= row.target


def table(header: list[str], lines: list[list[str]]) -> str:
    rule = ["---", *["---:"] * (len(header) - 1)]
    return "".join(f"| {' | '.join(line)} |\n" for line in [header, rule, *lines])


def _line(results: Results, row: Row) -> list[str]:
    others = [f"{SIDES[side]} {value}" for side in row.sides[1:] if (value := _value(results, row, side))]
    times = ratio(results, row, row.sides[1]) if row.rivals else None
    target = f"{row.target:g}x" if row.target else f"at most {row.at_most:g}" if row.at_most else ""
    met = {True: "yes", False: "**no**", None: ""}[is_met(results, row)]
    ours, rounds = _value(results, row, "rustray") or "not measured", len(_samples(results, row, "rustray"))
    return [
        row.title,
        ours,
        "; ".join(others),
        f"{_number(times)}x" if times else "",
        target,
        met,
        str(rounds),
    ]


def conditions(results: Results, rows: list[Row]) -> str:
    measured = [results["rows"][row.key] for row in rows if row.key in results["rows"]]
    texts = sorted({f"Measured on {each['date']}: {each['machine']}." for each in measured})
    if busy := sum(each["busy_cores"] >= QUIET_CORES for each in measured):
        texts.append(f"**Other programs used the machine during {busy} of the rows.**")
    return "\n".join(texts or ["Nothing is measured yet."]) + "\n"


def tables(results: Results, rows: list[Row]) -> str:
    header = ["work", "RustRay", "others", "ratio", "target", "met", "rounds"]
    parts = [conditions(results, rows)]
    for section in dict.fromkeys(row.section for row in rows):
        lines = [_line(results, row) for row in rows if row.section == section]
        parts += [f"## {section}\n", table(header, lines)]
    return "\n".join(parts)


def results_page(results: Results) -> str:
    short = [
        f"- {row.title}: {results['notes'].get(row.key, 'see the table.')}\n"
        for row in ROWS
        if is_met(results, row) is False
    ]
    lost = [
        f"- {row.title}: {SIDES[side]} is {_number(1 / times)} times better.\n"
        for row in ROWS
        for side in row.sides[1:]
        if side != "script" and (times := ratio(results, row, side)) and times < 0.95
    ]
    parts = [INTRODUCTION, tables(results, ROWS)]
    for title, lines in (("Targets that are not met", short), ("Where RustRay loses", lost)):
        parts += [f"## {title}\n", "".join(lines)] if lines else []
    return "\n".join([*parts, CACHED_MAP, SLOW_LINKS, METHOD])


def pages(results: Results) -> dict[Path, str]:
    """Return the content of the two pages."""
    rows, sides = [row for row in ROWS if row.in_readme], ["rustray", "loky", "pool", "dask", "ray"]
    lines = [[row.title, *(_value(results, row, side) for side in sides)] for row in rows]
    text = f"{table(['', *(SIDES[side] for side in sides)], lines)}\n{conditions(results, rows)}"
    readme = HERE.parent / "README.md"
    between = re.compile(r"(?<=<!-- benchmarks -->\n\n).*(?=\n<!-- /benchmarks -->)", re.DOTALL)
    before, after = between.split(readme.read_text())
    return {HERE / "RESULTS.md": results_page(results), readme: before + text + after}
