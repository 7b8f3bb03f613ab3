"""Stores the baselines of runs in the table of results, and checks saved values against the present files."""

from __future__ import annotations

import pickle
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from hashlib import sha256
from typing import NamedTuple

from rustray._base.errors import RustRayError
from rustray._runtime.cache.run_files import Look, RunFiles, present_state
from rustray._runtime.cache.stamps import Folder
from rustray._runtime.cache.verdicts import SAME, Baseline, Evidence, Judge, Present, State, Verdict
from rustray._storage.durable.results import CacheEntry, ResultTable, size_limit

NAME = "(lists of files)"
"""The name of all baselines in the table. `rustray cache` hides it."""
_DIGEST = sha256(NAME.encode()).digest()[:20]


class Continued(NamedTuple):
    """The baseline of an earlier run whose values a map uses, and the folders that were unchanged."""

    baseline: Baseline
    folders: set[Folder]


class Baselines:
    """The baselines that one map reads and writes. The methods raise DurableStoreError.

    Without a `store`, they are only in memory. A saved run has its baselines in its own folder.
    """

    def __init__(self, store: str | None) -> None:
        self._table: ResultTable | None = None
        if store is not None:
            self._table = ResultTable(store)
        self._judges: dict[bytes, Judge] = {}
        self._stored: dict[bytes, Baseline] = defaultdict(Baseline)
        self.continued: dict[bytes, Continued] = {}

    def add(self, baselines: Mapping[bytes, Baseline]) -> None:
        self._stored.update(baselines)

    def continue_runs(self, continued: Mapping[bytes, Continued]) -> None:
        """Take over what another object has judged."""
        for key, (baseline, folders) in continued.items():
            self._stored.setdefault(key, baseline)
            self.continued[key] = Continued(baseline, folders.copy())

    def not_empty(self) -> dict[bytes, Baseline]:
        return {key: baseline for key, baseline in self._stored.items() if baseline != Baseline()}

    def verdicts(
        self,
        evidence: Sequence[Evidence],
        look: Callable[[Look], Present],
        inputs: Callable[[], Collection[str]],
        *,
        with_code: bool = False,
    ) -> list[Verdict]:
        """Judge saved values with at most one call of `look`. The other arguments are described at `Judge`."""
        new = self._load({files.baseline for files in evidence} - self._judges.keys())
        entries = {entry for files in evidence for entry in files.stamps}
        entries.update(*(baseline.entries() for baseline in new.values()))
        folders = {folder for baseline in new.values() for folder in baseline.growing_folders()}
        present = Present({}, {})
        if entries or folders:
            try:
                present = look(partial(present_state, entries=entries, folders=folders))
            except RustRayError as error:
                return [Verdict(State.IN_DOUBT, f"the files cannot be checked ({error})")] * len(evidence)
        for key, baseline in new.items():
            self._judges[key] = Judge(baseline, present, inputs() if baseline.listings else ())
        verdicts = []
        previous = None
        for files in evidence:
            # Elements without files share one object.
            if files is not previous:
                previous = files
                verdict = self._judges[files.baseline].verdict(files, present.stamps, with_code=with_code)
                if verdict is SAME:
                    unused = Continued(self._judges[files.baseline].baseline, set())
                    self.continued.setdefault(files.baseline, unused).folders.update(files.folders)
            verdicts.append(verdict)
        return verdicts

    def _load(self, keys: Collection[bytes]) -> dict[bytes, Baseline]:
        if keys and self._table is not None:
            for key, entry in self._table.load(_DIGEST, list(filter(None, keys))).items():
                self._stored[key] = pickle.loads(entry.data)
        return {key: self._stored[key] for key in keys}

    def save(self, run: RunFiles) -> None:
        """Save the baseline of this run. Its writes are not changes for the earlier values that it has used either."""
        self._write(run.key, run.baseline)
        for key, (baseline, folders) in self.continued.items():
            self._write(key, run.carried_over(baseline, folders))

    def _write(self, key: bytes, baseline: Baseline) -> None:
        if self._table is not None and baseline != self._stored[key]:
            entry = CacheEntry(key, pickle.dumps(baseline, 5), seconds=0.0)
            self._table.save(NAME, _DIGEST, {}, [entry], size_limit().total)
        self._stored[key] = baseline
