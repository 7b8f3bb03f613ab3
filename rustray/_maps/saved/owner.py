"""The owner's interface to saved values. A `RunSaver` writes one run, and `load_run` reads it for a later kernel."""

from rustray._maps.saved.writing.loading import load_run
from rustray._maps.saved.writing.portions import ValueOnDisk, segments_at
from rustray._maps.saved.writing.saver import RunSaver

__all__ = ["RunSaver", "ValueOnDisk", "load_run", "segments_at"]
