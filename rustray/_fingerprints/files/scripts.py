"""Finds the scratch files in the text of a shell script: it redirects output into them, and a later command reads them.

The text only says which files to watch. Such a file counts once it has really changed during an element.
"""

import contextlib
import functools
import os
import re
import shlex
from collections.abc import Iterable, Iterator

from rustray._fingerprints.files.names import words

MAX_CHARACTERS = 16 << 10
"""Only this much of a script is searched."""
_PLAIN_PATH = re.compile(r"[\w.+/-]*[A-Za-z][\w.+/-]*")
_TRUNCATING = ">", ">|", "&>"
_SEPARATORS = frozenset({";", ";;", "&", "&&", "|", "||", "(", ")", "{", "do", "else", "then"})
_WITHOUT_INPUTS = frozenset({"chmod", "echo", "printf", "rm", "touch"})
_TESTS = frozenset({"-e", "-f", "-s"})


def scratch_files(arguments: Iterable[str], folder: str) -> Iterator[str]:
    """Yield the scratch files of a command line and of the scripts that it names, inside its working `folder`."""
    for argument in arguments:
        for text in argument, *_scripts(argument, folder):
            if ">" in text:
                yield from (os.path.join(folder, name) for name in names_in(text[:MAX_CHARACTERS]))


def _scripts(argument: str, folder: str) -> Iterator[str]:
    for word in words(argument) if ".sh" in argument else ():
        if word.endswith(".sh") and os.path.isfile(script := os.path.join(folder, word)):
            with contextlib.suppress(OSError), open(script, errors="replace") as file:
                yield file.read(MAX_CHARACTERS)


@functools.lru_cache(16)
def names_in(script: str) -> set[str]:
    """A script is trusted if it takes a lock. A file that it tests is made once, and `||` only reports a failure."""
    written: set[str] = set()
    read: set[str] = set()
    tested: set[str] = set()
    command = before = ""
    is_after_failure = False
    for token in _tokens(script):
        if token in _SEPARATORS:
            command, is_after_failure = "", token == "||"
        elif before in _TRUNCATING:
            written.add(token)
        elif before in _TESTS and command in ("[", "[[", "if", "test"):
            tested.add(token)
        elif not command:
            command = token
        elif token in written and before != ">>" and not (is_after_failure or command in _WITHOUT_INPUTS):
            read.add(token)
        if token == "flock":
            return set()
        before = token
    return set(filter(_PLAIN_PATH.fullmatch, read - tested))


def _tokens(script: str) -> Iterator[str]:
    lexer = shlex.shlex(
        script.replace("\\\n", " ").replace("\n", "\n ; "), posix=True, punctuation_chars=True
    )
    lexer.whitespace_split = True
    with contextlib.suppress(ValueError):  # a here document may have a single quote
        yield from lexer
