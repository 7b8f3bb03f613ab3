#!/usr/bin/env bash
# Polars 2.2.0: `pl.sql` finds a table among the local variables of all callers, but not among the global variables of
# the function that contains the query. A script's variables count only while its own code is on the stack. So the same
# function fails in a thread, and in any worker process.
#
# Seen: the direct call gives 3; the call in a thread raises SQLInterfaceError: relation 'sales' was not found
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile polars==2.2.0
"$folder/venv/bin/python" - <<'PYTHON'
from concurrent.futures import ThreadPoolExecutor

import polars as pl

sales = pl.DataFrame({"amount": [1, 2]})


def total():
    return pl.sql("select sum(amount) from sales").collect().item()


with ThreadPoolExecutor() as pool:
    error = pool.submit(total).exception()
print(f"direct: {total()}; in a thread: {error!r}")
assert total() == 3 and isinstance(error, pl.exceptions.SQLInterfaceError), "Changed"
PYTHON
