"""Gives `os.readlink` an audit event, which Python lacks. `os.path.realpath` and `Path.resolve` call this function."""

from __future__ import annotations

import functools
import os
import sys
from typing import Any

READ_LINK = "os.readlink"


def audit_links() -> None:
    readlink = os.readlink

    @functools.wraps(readlink)
    def audited(path: Any, *, dir_fd: int | None = None) -> Any:
        sys.audit(READ_LINK, path)
        return readlink(path, dir_fd=dir_fd)

    audited.__module__ = "os"  # pickle looks the function up there
    os.readlink = audited
    os.supports_dir_fd.add(audited)
