from tests.support.shells import forget_printed_notes

__all__ = ["forget_printed_notes"]
