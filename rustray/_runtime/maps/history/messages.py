"""What the driver and the owner of the tasks send each other about saving a run."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rustray._runtime.cache.entries import MapCache
from rustray._runtime.cache.fingerprints import Key
from rustray._runtime.cache.manifests import Continued
from rustray._runtime.cache.stamps import Stamps
from rustray._runtime.cache.verdicts import Evidence
from rustray._storage.durable.runs import RunStore, Signature


class Destination(NamedTuple):
    """Where a run is saved. Without a `store`, the owner is on another machine, and uses the store there."""

    store: RunStore | None
    series: str
    notebook: str
    driver: str


class Identity(NamedTuple):
    """What the owner needs from the driver before it can save the values of a map.

    Attributes
    ----------
    cache
        The cache that gets the values too, or None.
    folder
        The working directory of the driver.
    strings, is_declared
        The strings in the code and the variables, which may be paths. With `is_declared`, the paths of `depends_on`.
    identities
        The substitutes for the random identities of the driver's classes: see `with_identities`.
    resumed
        The ids of the earlier attempts whose variables the driver has accepted.
    resumes
        Whether the map has `resume=True`. is_script: whether its driver is a script.
    is_requested
        Whether saving the run may take any share of the time.
    is_urgent
        Whether a value is saved before the user sees it.
    is_copy
        Whether the tasks may work in copies of the driver's folder.
    """

    signature: Signature
    cache: MapCache | None
    folder: str
    strings: Collection[str]
    is_declared: bool
    identities: Mapping[bytes, bytes]
    resumed: Collection[str]
    resumes: bool
    is_script: bool
    is_requested: bool
    is_urgent: bool
    is_copy: bool

    @property
    def watches_files(self) -> bool:
        """Whether the card shows the files of the values. Then they are recorded even if the run saves nothing."""
        return self.resumes or self.cache is not None


class InputKeys(NamedTuple):
    """Consecutive inputs of one chunk, from the index `first`. Numbers have only `names`, and no `keys`.

    `evidence` has the files of the chunk's reused values, by index. `streams` is the hash of the seeds of the map,
    or b"" if it has none.
    """

    first: int
    streams: bytes
    names: Sequence[Any]
    keys: Sequence[Key]
    evidence: Mapping[int, Evidence]


@dataclass
class Description:
    """The hashes that the owner does not have yet.

    Attributes
    ----------
    cache_keys
        The key in the cache for each new element that may be saved there, by its index.
    continued
        The manifests of the reused values.
    exhausted
        None, unless the map continues a script that has died. Then the ids of the runs whose values it has all taken.
    saves_now
        Whether the driver is about to be killed.
    """

    identity: Identity | None = None
    inputs: list[InputKeys] = field(default_factory=list)
    cache_keys: Mapping[int, bytes] = field(default_factory=dict)
    continued: Mapping[bytes, Continued] = field(default_factory=dict)
    exhausted: Collection[str] | None = None
    saves_now: bool = False


class WatchedFiles(NamedTuple):
    """The files on which the values of a map depend. `shared` has the stamps of those that count for all elements.

    With `may_miss_files`, compiled code or a program has read other files too.
    """

    paths: set[str]
    shared: Stamps
    may_miss_files: bool


class Saved(NamedTuple):
    """The answer to a driver that has received the end of a run. It has `files` if `Identity.watches_files`."""

    can_resume: bool = False
    notes: Sequence[str] = ()
    files: WatchedFiles | None = None
