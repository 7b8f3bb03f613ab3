"""What the driver and the owner of the tasks send each other about saving a run."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rustray._runtime.cache.fingerprints import Key
from rustray._runtime.cache.manifests import Continued
from rustray._runtime.cache.verdicts import Evidence
from rustray._runtime.maps.saved import Recorder
from rustray._storage.durable.runs import RunStore, Signature


class Destination(NamedTuple):
    """Where a run is saved. Without a `store`, the owner is on another machine, and uses the store there."""

    store: RunStore | None
    series: str
    notebook: str
    driver: str


class Identity(NamedTuple):
    """What the owner needs before it can save values for resume.

    Attributes
    ----------
    resumed
        The ids of the earlier attempts whose variables the driver has accepted.
    is_requested
        Whether saving may take any share of the time. is_urgent: whether a value is saved before the user sees it.
    is_copy
        See `works_in_copy`.
    """

    signature: Signature
    recorder: Recorder
    resumed: Collection[str]
    is_requested: bool
    is_urgent: bool
    is_copy: bool


class InputKeys(NamedTuple):
    """Consecutive inputs of one chunk, from the index `first`. Numbers have only `names`, and no `keys`.

    `evidence` has the files of the chunk's reused values, by index. `streams` is described at `ChunkInputs`.
    """

    first: int
    streams: bytes
    names: Sequence[Any]
    keys: Sequence[Key]
    evidence: Mapping[int, Evidence]


@dataclass
class Description:
    """The hashes that the owner does not have yet. With `saves_now`, the driver is about to be killed."""

    identity: Identity | None = None
    inputs: list[InputKeys] = field(default_factory=list)
    continued: Mapping[bytes, Continued] = field(default_factory=dict)
    saves_now: bool = False


class Saved(NamedTuple):
    """The answer to a driver that has received the end of a run."""

    can_resume: bool = False
    notes: Sequence[str] = ()
