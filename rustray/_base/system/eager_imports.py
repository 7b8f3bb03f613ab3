"""Keeps RustRay's own imports eager, even with `-X lazy_imports=all`. The imports of all other code stay lazy.

Our modules register stable names, hooks and handlers when they are imported. A zygote imports modules only to share
them with its workers, and a late import could run in a signal handler or after an upgrade of our files.
"""

import sys


def keep_own_imports_eager() -> None:
    if sys.version_info >= (3, 15):
        earlier = sys.get_lazy_imports_filter()

        def may_be_lazy(importer: str | None, name: str, fromlist: tuple[str, ...] | None) -> bool:
            if importer is not None and importer.partition(".")[0] == "rustray":
                return False
            return earlier is None or earlier(importer, name, fromlist)

        sys.set_lazy_imports_filter(may_be_lazy)
