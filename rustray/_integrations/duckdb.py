"""DuckDB: plans for the CPUs of the task, unless the user chooses a number of threads.

The tables of `duckdb.sql` stay in a worker after a cell, and the cache cannot see them. So a cached run that uses
DuckDB gets new workers. A new connection would not do: it would lack the tables of setup cells. Nor would it do to drop
the other tables, because a cell may have inserted rows into a table of a setup cell.
"""

import contextlib
import functools
import sys

from rustray._base import patches
from rustray._integrations import package_of
from rustray._integrations.thread_pools import lasting_threads

MODULES = frozenset({"duckdb", "_duckdb"})


def explain_missing_table(error: BaseException) -> None:
    """Add the way out to the error of a cell, if DuckDB has not found a table, a view or a macro."""
    kind = type(error)
    if package_of(kind) in MODULES and kind.__name__ == "CatalogException" and "does not exist" in str(error):
        error.add_note(
            "A remote cell does not see what the notebook has created in DuckDB. With --cache, it does not see the "
            "tables of other remote cells either. Create them in a cell with %%remote --setup."
        )


def set_up_worker() -> None:
    duckdb = sys.modules["duckdb"]
    threads = lasting_threads()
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
