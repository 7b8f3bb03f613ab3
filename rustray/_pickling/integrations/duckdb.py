"""DuckDB: plans for the CPUs of the task, unless the user chooses a number of threads."""

from __future__ import annotations

import functools
import os
import sys


def set_up_worker() -> None:
    duckdb = sys.modules["duckdb"]
    threads = os.environ.get("OMP_NUM_THREADS", "")
    if not threads.isdigit() or not int(threads):
        return
    connect = duckdb.connect

    @functools.wraps(connect)
    def limited(
        database: object = ":memory:", read_only: bool = False, config: dict[str, object] | None = None
    ) -> object:
        if database != ":default:" and not {"threads", "worker_threads"} & set(config or ()):
            config = {**(config or {}), "threads": threads}
        return connect(database, read_only, config or {})

    duckdb.connect = limited  # type: ignore[attr-defined]
    duckdb.execute(f"SET threads = {threads}")  # the connection of `duckdb.sql`
