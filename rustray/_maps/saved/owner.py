"""The owner's interface to saved values. A `RunSaver` writes one run, and `load_run` reads it for a later kernel."""

from rustray._maps.saved.writing.loading import load_run
from rustray._maps.saved.writing.portions import ValueOnDisk, segments_at
from rustray._maps.saved.writing.saver import FINISHED_BYTES, LONG_S, RunSaver

__all__ = ["FINISHED_BYTES", "LONG_S", "RunSaver", "ValueOnDisk", "load_run", "segments_at"]
