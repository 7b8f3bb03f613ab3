"""joblib: a task can select "rustray", although only the program has imported the backend."""

from __future__ import annotations

import sys

from rustray._base import patches
from rustray._integrations import host


def set_up_worker() -> None:
    backends = getattr(sys.modules["joblib.parallel"], "BACKENDS", {})
    for name in "rustray", "ray":
        patches.set_item("BACKENDS", backends, name, _create_backend)


def _create_backend(**arguments: object) -> object:
    return host.import_joblib_backend().RustRayBackend(**arguments)
