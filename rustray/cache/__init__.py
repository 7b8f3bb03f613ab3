"""The cache of results on disk. A wrong hit is worse than no cache, so each doubt raises `Uncacheable`.

`fingerprints.Fingerprint` describes code and gives each input its key. Its `results.FunctionCache` loads and saves
serialized values, also in another process of the machine. docs/cache.md has the rules for users.
"""

import time

STARTED = time.time()
"""When the program has imported RustRay. No worker of the program has imported a module before that."""

LIVE_VALUES = {
    "_load_ref": "an ObjectRef",
    "_load_handle": "an actor handle",
    "rustray.integrations.numpy_memmap": "a writable memory map",
}
"""Values whose pickles do not contain their state, by the function that restores them or by its module."""


class Uncacheable(Exception):
    """The result must be computed, and must not be saved. The text is the reason, as a part of a sentence."""
