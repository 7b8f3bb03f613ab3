"""Stores the manifests of runs in the table of results, and checks saved values against the present files."""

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
from rustray._runtime.cache.verdicts import SAME, Evidence, Judge, Manifest, Present, State, Verdict
from rustray._storage.durable.results import CacheEntry, ResultTable, size_limit

NAME = "(lists of files)"
"""The name of all manifests in the table. `rustray cache` hides it."""
_DIGEST = sha256(NAME.encode()).digest()[:20]


class Continued(NamedTuple):
    """The manifest of an earlier run whose values a map uses, and the folders that were unchanged."""

    manifest: Manifest
    folders: set[Folder]


class Manifests:
    """The manifests that one map reads and writes. The methods raise DurableStoreError.

    Without a `store`, they are only in memory. A saved run has its manifests in its own folder.
    """

    def __init__(self, store: str | None) -> None:
        self._table: ResultTable | None = None
        if store is not None:
            self._table = ResultTable(store)
        self._judges: dict[bytes, Judge] = {}
        self._stored: dict[bytes, Manifest] = defaultdict(Manifest)
        self.continued: dict[bytes, Continued] = {}

    def add(self, manifests: Mapping[bytes, Manifest]) -> None:
        self._stored.update(manifests)

    def continue_runs(self, continued: Mapping[bytes, Continued]) -> None:
        """Take over what another object has judged."""
        for key, (manifest, folders) in continued.items():
            self._stored.setdefault(key, manifest)
            self.continued[key] = Continued(manifest, folders.copy())

    def not_empty(self) -> dict[bytes, Manifest]:
        return {key: manifest for key, manifest in self._stored.items() if manifest != Manifest()}

    def verdicts(
        self,
        evidence: Sequence[Evidence],
        look: Callable[[Look], Present],
        inputs: Callable[[], Collection[str]],
        *,
        with_code: bool = False,
    ) -> list[Verdict]:
        """Judge saved values with at most one call of `look`. The other arguments are described at `Judge`."""
        new = self._load({files.manifest for files in evidence} - self._judges.keys())
        entries = {entry for files in evidence for entry in files.stamps}
        entries.update(*(manifest.entries() for manifest in new.values()))
        folders = {folder for manifest in new.values() for folder in manifest.growing_folders()}
        present = Present({}, {})
        if entries or folders:
            try:
                present = look(partial(present_state, entries=entries, folders=folders))
            except RustRayError as error:
                return [Verdict(State.IN_DOUBT, f"the files cannot be checked ({error})")] * len(evidence)
        for key, manifest in new.items():
            self._judges[key] = Judge(manifest, present, inputs() if manifest.listings else ())
        verdicts = []
        previous = None
        for files in evidence:
            # Elements without files share one object.
            if files is not previous:
                previous = files
                verdict = self._judges[files.manifest].verdict(files, present.stamps, with_code=with_code)
                if verdict is SAME:
                    unused = Continued(self._judges[files.manifest].manifest, set())
                    self.continued.setdefault(files.manifest, unused).folders.update(files.folders)
            verdicts.append(verdict)
        return verdicts

    def _load(self, keys: Collection[bytes]) -> dict[bytes, Manifest]:
        if keys and self._table is not None:
            for key, entry in self._table.load(_DIGEST, list(filter(None, keys))).items():
                self._stored[key] = pickle.loads(entry.data)
        return {key: self._stored[key] for key in keys}

    def save(self, run: RunFiles) -> None:
        """Save the manifest of this run. Its writes are not changes for the earlier values that it has used either."""
        self._write(run.key, run.manifest)
        for key, (manifest, folders) in self.continued.items():
            self._write(key, run.carried_over(manifest, folders))

    def _write(self, key: bytes, manifest: Manifest) -> None:
        if self._table is not None and manifest != self._stored[key]:
            entry = CacheEntry(key, pickle.dumps(manifest, 5), seconds=0.0)
            self._table.save(NAME, _DIGEST, {}, [entry], size_limit().total)
        self._stored[key] = manifest
