"""DuckDB: plans for the CPUs of the task, unless the user chooses a number of threads."""

from __future__ import annotations

import contextlib
import functools
import os
import sys

from rustray._base import patches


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

    patches.replace(duckdb, "connect", limited)
    duckdb.execute(f"SET threads = {threads}")  # the connection of `duckdb.sql`

    def reset_threads() -> None:
        with contextlib.suppress(duckdb.Error):  # a task may have closed or locked the connection
            duckdb.execute("RESET threads")

    patches.register("duckdb.sql", reset_threads)
