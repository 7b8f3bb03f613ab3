"""Decides whether saved values are still valid, for the cache and for `resume`. See docs/saved-results.md.

Start with `values/fingerprints.py`.

A *fingerprint* identifies what a map computes. Its *parts* are functions, classes, variables, settings and so on.

1. The cache compares code and variables. `resume` compares only the variables, so that the user can fix the code.
2. Each part has its own hash. So a message can name the part that has changed, in the form that `ignore` takes.
3. `ignore` hides only what it names. Code always counts, and so does an object that another variable also contains.
4. A run saves the hashes of all its variables, because the user often adds `ignore` only when resuming. A run that is
   saved with `ignore` needs it again, because it may contain values for which the ignored variable was different.
5. The modules that workers have imported are code, and the files that their imports have read are inputs. An element
   can reach them without naming them, as with `pickle.load`.
6. A heuristic chooses only the advice in a message, and never a value.

tests/unit/fingerprints/test_rules.py has the tests of these rules.

`values/` hashes code and values, and `files/` observes and compares files. `_maps/saved/` puts them together.
"""

import time

STARTED = time.time()
"""When the driver has imported RustRay. No worker of the driver has imported a module before that."""

LIVE_VALUES = {
    "_load_ref": "an ObjectRef",
    "_load_handle": "an actor handle",
    "rustray._integrations.numpy_memmap": "a writable memory map",
}
"""Values whose pickles do not contain their state, by the function that restores them or by its module."""


class Uncacheable(Exception):
    """The result must be computed, and must not be saved. The message is the reason, as a part of a sentence."""
