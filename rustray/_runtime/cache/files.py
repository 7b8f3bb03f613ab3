"""Decides on which files an element depends, and checks later whether they are unchanged.

The files that the worker has seen always count. So do the whole paths in the input, the variables and the code. Folders
there count with all their files, unless all reads of the element were seen. That depends on the libraries of its code.
"""

from __future__ import annotations

import marshal
import time
from collections.abc import Callable, Collection, Sequence
from hashlib import sha256
from typing import Any, NamedTuple

from rustray._runtime.cache.observer import Reads, inherit, judge
from rustray._runtime.cache.paths import (
    EXISTS,
    EXPANDED,
    NAMED,
    TREE,
    WRITTEN,
    Entry,
    Paths,
    Search,
    Stamp,
    Stamps,
    unchanged,
)
from rustray._storage.durable.results import CacheEntry, ResultTable, size_limit

LISTS = "(lists of files)"
"""The name in `rustray cache` for the paths in variables and code. Elements share them, so they are saved once."""
_LISTS_DIGEST = sha256(LISTS.encode()).digest()[:20]
_FEW = 100
_SLOW_SHARE = 20

Ask = Callable[..., Any]
"""Calls a method of `Paths`, with one argument, on a machine that runs tasks."""


class Evidence(NamedTuple):
    """The files of an element. `shared` is the key of more stamps, or b"". `is_seen`: no file may be missing."""

    stamps: Stamps
    shared: bytes
    is_seen: bool


class Files:
    """The files of one run. `texts` and `libraries` come from its `Fingerprint`. `store` is the folder of the store.

    Attributes
    ----------
    watched
        The paths of the results so far. has_unseen: whether one of these results may depend on other files.
    """

    def __init__(self, store: str, texts: Collection[str], libraries: set[str], ask: Ask) -> None:
        self._store = store
        self._texts = texts
        self._libraries = libraries
        self._ask = ask
        self._named: dict[bool, tuple[dict[Entry, Stamp], float]] = {}
        self._lists: dict[bytes, Stamps] = {b"": {}}
        self.watched: set[str] = set()
        self.has_unseen = False

    def collect(
        self, reads: Reads, positions: range, texts: Sequence[Collection[str]]
    ) -> list[Evidence | str]:
        """Return the evidence of elements of a batch, or the reason why there is none.

        `texts` are those of each input. The list may be empty if no input has any.
        """
        if not reads.own and not any(texts) and len(positions) > 1:
            return self.collect(reads, positions[:1], ()) * len(positions)
        observed = []
        common = reads.common
        for position in range(positions.stop):
            own = reads.own.get(position, {})
            if position in positions:
                observed.append(own | common)
            if own and reads.is_cumulative:
                common = inherit(common, own)
        verdicts = [judge(stamps, self._libraries) for stamps in observed]
        searches = {
            at: Search(one, has_trees=verdicts[at][1], is_input=True) for at, one in enumerate(texts) if one
        }
        found = dict(
            zip(searches, self._ask(Paths.find, list(searches.values())) if searches else (), strict=True)
        )
        shared: dict[object, bytes | str] = {}
        results: list[Evidence | str] = []
        for at, (stamps, (is_seen, has_trees)) in enumerate(zip(observed, verdicts, strict=True)):
            named = self._shared_paths(has_trees)
            # What the worker has seen is exact. But long lists must be the same for all elements.
            known = frozenset((TREE if use == EXPANDED else NAMED, path) for use, path in stamps)
            left_out = frozenset(filter(named.__contains__, known if len(named) <= _FEW else ()))
            if (has_trees, left_out) not in shared:
                shared[has_trees, left_out] = self._save_list(unchanged(named, left_out, reads.since))
            key = shared[has_trees, left_out]
            stamps |= unchanged(found.get(at, {}), known, reads.since)
            if isinstance(key, str):
                results.append(key)
            else:
                results.append(_reason(stamps) or self.note(Evidence(stamps, key, is_seen)))
        return results

    def _shared_paths(self, has_trees: bool) -> dict[Entry, Stamp]:
        """An older stamp can only cause a miss. So a slow search is not repeated for each batch."""
        began = time.monotonic()
        named, due = self._named.get(has_trees, ({}, 0.0))
        if self._texts and began >= due:
            (named,) = self._ask(Paths.find, [Search(self._texts, has_trees, is_input=False)])
            self._named[has_trees] = named, began + _SLOW_SHARE * (time.monotonic() - began)
        return named

    def _save_list(self, stamps: Stamps) -> bytes | str:
        if not stamps or (reason := _reason(stamps)):
            return reason if stamps else b""
        data = marshal.dumps(sorted(stamps.items()), 2)
        key = sha256(data).digest()[:20]
        if key not in self._lists:
            entries = [CacheEntry(key, data, 0.0)]
            ResultTable(self._store).save(LISTS, _LISTS_DIGEST, {}, entries, size_limit().total)
            self._lists[key] = stamps
            self._watch(stamps)
        return key

    def changes(self, evidence: Sequence[Evidence]) -> list[str]:
        """Return for each element what has changed, such as "a.csv has changed". "" means that its result is valid."""
        keys = {one.shared for one in evidence}
        if missing := list(keys - self._lists.keys()):
            for key, entry in ResultTable(self._store).load(_LISTS_DIGEST, missing).items():
                self._lists[key] = dict(marshal.loads(entry.data))
        groups = [one.stamps for one in evidence if one.stamps] + [self._lists.get(key, {}) for key in keys]
        entries = list({entry for stamps in groups for entry in stamps})
        present = dict(zip(entries, self._ask(Paths.check, entries) if entries else (), strict=True))

        def change(stamps: Stamps) -> str:
            for entry, stamp in stamps.items():
                if present[entry] != stamp:
                    return f"{entry[1]} {'is missing' if entry[0] == WRITTEN else 'has changed'}"
            return ""

        shared = dict.fromkeys(keys, "a list of files was removed")
        for key in keys & self._lists.keys():
            shared[key] = change(self._lists[key])
            self._watch({} if shared[key] else self._lists[key])
        return [shared[one.shared] or (change(one.stamps) if one.stamps else "") for one in evidence]

    def note(self, evidence: Evidence) -> Evidence:
        if evidence.stamps:
            self._watch(evidence.stamps)
        self.has_unseen |= not evidence.is_seen
        return evidence

    def _watch(self, stamps: Stamps) -> None:
        for (use, path), stamp in stamps.items():
            if stamp and (use, stamp) != (NAMED, EXISTS):
                self.watched.add(path)


def _reason(stamps: Stamps) -> str:
    return next((stamp for stamp in stamps.values() if isinstance(stamp, str)), "")
