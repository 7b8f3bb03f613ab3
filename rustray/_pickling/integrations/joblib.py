"""joblib: `parallel_config("rustray")` works in a task, although only the program has imported the backend."""

from __future__ import annotations

import sys

from rustray._base import patches
from rustray._pickling.integrations import host


def set_up_worker() -> None:
    backends = getattr(sys.modules["joblib.parallel"], "EXTERNAL_BACKENDS", {})
    for name in "rustray", "ray":
        patches.set_item("EXTERNAL_BACKENDS", backends, name, host.import_joblib_backend)
