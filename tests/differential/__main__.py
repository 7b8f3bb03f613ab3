import os
import sys
import tempfile
from collections import Counter
from pathlib import Path

from tests.differential.session import run_sessions

first, last, actions = [*map(int, sys.argv[1:]), 100][:3]
with tempfile.TemporaryDirectory() as top:
    os.environ.update(RUSTRAY_RUNTIME_DIR=f"{top}/run", RUSTRAY_DATA_DIR=f"{top}/data", IPYTHONDIR=top)
    counts: Counter[str] = run_sessions(Path(top), range(first, last + 1), actions)
print(dict(sorted(counts.items())))
