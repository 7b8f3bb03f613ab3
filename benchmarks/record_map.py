"""Measures the CPU time that the program needs for a map over an iterator of Biopython records.

    python -m benchmarks.record_map --pairs 3

The program reads and pickles each record, so its CPU time limits the speed with any number of workers.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import joblib
from Bio import SeqIO

import rustray

COUNT = 30_000
WORKERS = 2


def count_g(record: Any) -> int:
    return int(record.seq.count("G"))


def with_rustray(records: Iterable[Any]) -> Sequence[int]:
    return rustray.map(count_g, records, progress=False)


def with_joblib(records: Iterable[Any]) -> Sequence[int]:
    return list(joblib.Parallel(WORKERS)(joblib.delayed(count_g)(record) for record in records))


def microseconds(way: Callable[[Iterable[Any]], Sequence[int]], reads: Path) -> float:
    """Return the CPU time of this process for each record."""
    began = time.process_time()
    counts = way(SeqIO.parse(reads, "fastq"))
    seconds = time.process_time() - began
    assert set(counts) == {30}, "wrong result"
    return 1e6 * seconds / len(counts)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=3)
    pairs = parser.parse_args().pairs
    sides = {"rustray": with_rustray, "loky": with_joblib}
    with tempfile.TemporaryDirectory() as folder:
        os.environ["RUSTRAY_DATA_DIR"] = folder
        few, many = Path(folder, "few.fastq"), Path(folder, "many.fastq")
        for file, count in (few, 100), (many, COUNT):
            file.write_text("".join(f"@r{n}\n{'ACGTA' * 30}\n+\n{'I' * 150}\n" for n in range(count)))
        rustray.init("local", num_cpus=WORKERS)
        for way in sides.values():
            microseconds(way, few)
        for _ in range(pairs):
            for side, way in sides.items():
                print("iterator_cpu", side, microseconds(way, many), flush=True)
        rustray.shutdown()


if __name__ == "__main__":
    main()
