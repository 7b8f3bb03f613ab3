#!/usr/bin/env bash
# joblib 1.6.0 can return results of an earlier call of the same `Parallel` object. It reads inputs ahead, and keeps
# their batches in a queue. If a call ends with an error, this queue is not emptied. So the next call first runs the
# leftover batches, and its list begins with their results. No warning appears.
#
# Seen: the second call has the inputs "a" and "b", and returns numbers of the first call before them.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check joblib==1.6.0
cd "$folder"
"$folder/venv/bin/python" - <<'PYTHON'
import time

from joblib import Parallel, delayed


def work(value):
    if value == 0:
        time.sleep(0.2)  # the other calls continue meanwhile
    if value == 1:
        time.sleep(0.5)
        raise ValueError(value)
    if value in range(2, 100):
        time.sleep(1)
    return value


for backend in ("threading", "loky"):
    parallel = Parallel(n_jobs=2, backend=backend, batch_size=1)
    try:
        parallel(delayed(work)(number) for number in range(100))
    except ValueError:
        pass
    results = parallel(delayed(work)(letter) for letter in "ab")
    print(f"{backend}: the inputs 'a' and 'b' give {results}")
    if results == ["a", "b"]:
        raise SystemExit("Changed: the second call has only its own results")
PYTHON
