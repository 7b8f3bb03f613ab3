"""The owner's interface to saved values. A `RunSaver` writes one run, and `load_run` reads it for a later kernel."""

from rustray._maps.saved.writing.cache_hits import record_hit
from rustray._maps.saved.writing.expendable import KEPT_AFTER_S, release_held
from rustray._maps.saved.writing.loading import load_run
from rustray._maps.saved.writing.portions import ValueOnDisk, segments_at
from rustray._maps.saved.writing.saver import RunSaver
from rustray._maps.saved.writing.writer import RunWriter

__all__ = [
    "KEPT_AFTER_S",
    "RunSaver",
    "RunWriter",
    "ValueOnDisk",
    "load_run",
    "record_hit",
    "release_held",
    "segments_at",
]
