"""The time of the client's state machines. Unit tests replace `now`, so call it as `clock.now()`.

Only the deadline of a thread that really blocks uses `time.monotonic`, because such a wait must also end in a test.
"""

import time

now = time.monotonic
"""Returns the present time in seconds."""
SLOW_SHARE = 20
"""Slow bookkeeping, such as a search for changes or a save, takes at most one part in this many of the time."""
