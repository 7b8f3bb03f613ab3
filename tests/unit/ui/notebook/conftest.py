from tests.support.shells import forget_printed_notes, remove_traces_of_shells

__all__ = ["forget_printed_notes", "remove_traces_of_shells"]
