"""Saved results, for the cache and for `resume`. A heuristic may cause a miss or a note, but never a hit.

`fingerprints` identifies a run and its inputs. `observer` records in a worker what each element reads and writes.
`files` adds the paths that values name, and checks all of them later. `runs` keeps the unfinished runs.
`maps/reuse.py` puts these together. docs/cache.md has the rules for users.
"""

import time

STARTED = time.time()
"""When the program has imported RustRay. No worker of the program has imported a module before that."""

LIVE_VALUES = {
    "_load_ref": "an ObjectRef",
    "_load_handle": "an actor handle",
    "rustray._pickling.integrations.numpy_memmap": "a writable memory map",
}
"""Values whose pickles do not contain their state, by the function that restores them or by its module."""


class Uncacheable(Exception):
    """The result must be computed, and must not be saved. The text is the reason, as a part of a sentence."""
