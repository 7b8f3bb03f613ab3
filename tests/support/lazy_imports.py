"""A plugin that makes all imports lazy, as `-X lazy_imports=all` does: `pytest -p tests.support.lazy_imports`.

The option itself would also reach pytest, Hypothesis and pandas, which fail with it. So installed libraries keep their
eager imports. The standard library, RustRay and the tests get no such help. It needs Python 3.15.
"""

import sys


def may_be_lazy(importer: str | None, _name: str, _fromlist: object) -> bool:
    package = (importer or "").partition(".")[0]
    return package in ("rustray", "tests") or package in sys.stdlib_module_names


sys.set_lazy_imports_filter(may_be_lazy)
sys.set_lazy_imports("all")
