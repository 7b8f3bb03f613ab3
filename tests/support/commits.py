"""Commits of named values, written as short tuples."""

from collections.abc import Iterable, Sequence
from typing import Any

from rustray._base.model.ids import ClientNumber
from rustray._base.wire.messages.queries import CommitVersions, Selector


def commit_query(
    namespace: str = "",
    client: int = 0,
    snapshot: int = 0,
    *,
    reads: Iterable[tuple[str, Selector, int]] = (),
    prefixes: Sequence[str] = (),
    puts: Iterable[tuple[str, int, Any]] = (),
    deletes: Iterable[tuple[str, int]] = (),
    aliases: Iterable[tuple[str, str, int]] = (),
) -> CommitVersions:
    return CommitVersions(
        namespace,
        ClientNumber(client),
        snapshot,
        [{"name": name, "selector": selector, "number": number} for name, selector, number in reads],
        prefixes,
        [{"name": name, "keep": keep, "version": version} for name, keep, version in puts],
        [{"name": name, "number": number} for name, number in deletes],
        [{"name": name, "alias": alias, "number": number} for name, alias, number in aliases],
    )
