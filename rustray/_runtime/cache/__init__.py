"""Saved results, for the cache and for `resume`. docs/cache.md has the rules for users.

- Code and values: `fingerprints` identifies a run and its inputs, with `parts`, `values`, `bytecode` and `modules`.
- Files, in a worker: `events` go to the `element_files` of the running element. The `observer` reports their `stamps`.
  `holders` finds the files that stay in memory, and `loading` has the files of `per_worker`.
- Files, in the driver: `run_files` adds the files that `names` or `dependencies` suggest, with `ownership` and
  `listings`. `verdicts` later compares all of them with the present state.
- On disk: `baselines`, and the command in `results`.

`maps/reuse.py`, `maps/saving.py` and `maps/history/` put these together.
"""

import time

STARTED = time.time()
"""When the driver has imported RustRay. No worker of the driver has imported a module before that."""

LIVE_VALUES = {
    "_load_ref": "an ObjectRef",
    "_load_handle": "an actor handle",
    "rustray._pickling.integrations.numpy_memmap": "a writable memory map",
}
"""Values whose pickles do not contain their state, by the function that restores them or by its module."""


class Uncacheable(Exception):
    """The result must be computed, and must not be saved. The message is the reason, as a part of a sentence."""
