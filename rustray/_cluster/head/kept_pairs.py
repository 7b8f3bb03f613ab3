"""The user's key-value pairs of a named cluster, between its stop and its next start.

The whole state of the heads cannot stay, because it has environment variables, and the records of ended processes.
Each head writes a file when it stops, because the leader may be killed. The file of the last leader counts.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from pathlib import Path

from rustray._base.errors import ClusterStateError
from rustray._base.model.ids import WORKSPACE_PREFIX
from rustray._base.system.files import sync_folder
from rustray._base.wire import disk_format
from rustray._cluster.consensus.snapshot import write_durably
from rustray._cluster.head.state import ClusterState
from rustray._storage.durable import store_folder

FORMAT = 1
BATCH_BYTES = 1 << 20
_OWN_NAMESPACE = re.compile(r"job-\d+")

Pair = tuple[str, bytes, bytes]
"""A namespace, a key and its value."""


def users_pairs(state: ClusterState) -> list[Pair]:
    """Leave out the pairs of workspaces, and those that end with their job."""
    return [
        (namespace, key, value)
        for namespace, pairs in state.kv.items()
        if not _OWN_NAMESPACE.fullmatch(namespace)
        for key, value in pairs.items()
        if not key.startswith(WORKSPACE_PREFIX.encode())
    ]


def first_batch(pairs: list[Pair]) -> list[Pair]:
    """Return the pairs for one command. One command for each pair would wait for the disk each time."""
    size = 0
    for count, (namespace, key, value) in enumerate(pairs):
        size += len(namespace) + len(key) + len(value)
        if count and size > BATCH_BYTES:
            return pairs[:count]
    return pairs.copy()


class KeptPairs:
    """The files of the cluster with this name, in the data folder."""

    def __init__(self, cluster: str) -> None:
        self._folder = Path(store_folder()).with_name("kv") / cluster

    def _files(self) -> list[Path]:
        return sorted(self._folder.glob("epoch-*"))

    def read(self) -> list[Pair]:
        """Raises ClusterStateError."""
        if not (files := self._files()):
            return []
        try:
            match disk_format.decode(files[-1].read_bytes()):
                case {"format": int(number), "pairs": list(pairs)} if number == FORMAT:
                    return pairs
            problem = "they have an unknown format"
        except FileNotFoundError:  # the leader has just restored them
            return []
        except (OSError, ValueError) as error:
            problem = str(error)
        raise ClusterStateError(
            f"The key-value pairs in {files[-1]} cannot be read: {problem}. To start the cluster without them, move "
            f"the folder {self._folder} away."
        )

    def save(self, state: ClusterState, head: str, *, has_followers: bool) -> None:
        """Raises OSError."""
        if not state.last_job and self._files():  # the pairs of the last stop may not have arrived yet
            return
        pairs = users_pairs(state)
        # An empty file of the leader overrules a follower that has missed the last deletions.
        if not pairs and not (has_followers and state.leader == head):
            return
        for folder in self._folder.parent.parent, self._folder.parent, self._folder:
            folder.mkdir(0o700, parents=True, exist_ok=True)
        new = self._folder / f"new-{os.getpid()}"
        write_durably(new, disk_format.encode({"format": FORMAT, "pairs": pairs}))
        new.rename(
            self._folder / f"epoch-{state.epoch:010}-{'leader' if state.leader == head else 'follower'}"
        )
        sync_folder(self._folder)

    def remove(self) -> None:
        """The cluster has the pairs again. After its crash, this copy would bring back values that were replaced."""
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self._folder)
