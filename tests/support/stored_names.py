"""Finds the names of functions and classes in all pickles of some files, also in the pickles inside pickles."""

import contextlib
import pickletools
import re
import sqlite3
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path

Name = tuple[str, str]


def names_in_folder(folder: Path) -> set[Name]:
    return {
        name
        for file in folder.rglob("*")
        if file.is_file()
        for data in _contents(file)
        for name in names_in(data)
    }


def _contents(file: Path) -> list[bytes]:
    if file.suffix != ".sqlite":
        return [file.read_bytes()]
    with contextlib.closing(sqlite3.connect(file)) as database:  # its pages would cut long pickles
        return [data for (data,) in database.execute("SELECT data FROM value_rows") if data]


def names_in(data: bytes) -> set[Name]:
    names = set()
    file = BytesIO(data)
    for start in re.finditer(rb"\x80[\x04\x05]", data):
        file.seek(start.start())
        with contextlib.suppress(
            ValueError, MemoryError, OverflowError
        ):  # these bytes were no start of a pickle
            names.update(list(_globals(file)))
    return names


def _globals(file: BytesIO) -> Iterator[Name]:
    memo = []
    pushed = [None, None]
    for opcode, argument, _position in pickletools.genops(file):
        if opcode.name == "MEMOIZE":
            memo.append(pushed[-1])
        elif opcode.name.endswith("BINGET"):
            pushed.append(memo[argument] if argument < len(memo) else None)
        elif opcode.name != "FRAME":
            if opcode.name == "STACK_GLOBAL":
                yield pushed[-2], pushed[-1]
            pushed.append(argument)
