#!/usr/bin/env bash
# statsmodels 0.15.0 with Polars 2.2.0, on Linux: `import statsmodels.api` imports Polars if it is installed, and this
# import alone starts a native thread of Polars. So a program that never uses Polars has a second thread when it forks,
# even with OPENBLAS_NUM_THREADS=1. The module `threading` does not list this thread.
#
# Seen: threads of Python: 1; threads of Polars: ['polars-ooc-clea']
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check --no-compile \
    statsmodels==0.15.0 polars==2.2.0 pandas==3.1.2 numpy==2.4.6 scipy==1.17.1
cd "$folder"
OPENBLAS_NUM_THREADS=1 "$folder/venv/bin/python" - <<'PYTHON'
import threading
from pathlib import Path

import statsmodels.api

names = [path.read_text().strip() for path in Path("/proc/self/task").glob("*/comm")]
polars_threads = [name for name in names if name.startswith("polars")]
print(f"threads of Python: {threading.active_count()}; threads of Polars: {polars_threads}")
assert threading.active_count() == 1 and polars_threads, "Changed"
PYTHON
