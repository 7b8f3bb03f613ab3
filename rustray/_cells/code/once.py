"""Prints a note about the user's code only once in a kernel. Such a note is a guess, so it must not nag."""

import sys

_printed: set[str] = set()


def note_once(text: str) -> None:
    """The text identifies the cause, so it has no line number. It is no warning, because many notebooks hide those."""
    if text not in _printed:
        _printed.add(text)
        print(f"rustray: {text}", file=sys.stderr)
