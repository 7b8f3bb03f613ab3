"""Measures the GPUs of a node, and decides which of them a worker without a reservation sees first.

A *card* is a physical GPU. An *order* is a value of CUDA_VISIBLE_DEVICES: the program's cards, with the worker's own
card in front. So `cuda` means another card in each worker, and all cards stay visible.

The memory is measured for whole cards. In a container, NVML lists the process ids of the host, or none.
"""

import contextlib
import os
from collections.abc import Collection, Mapping, Sequence
from math import inf
from typing import Any, NamedTuple

from rustray._base.system.gpus import nvml

Order = tuple[str, ...]

FRESH_S = 0.05
"""A measurement is used again for this time. The leases of a loop arrive together."""
PROCESSES_FRESH_S = 0.5
EMPTY_BYTES = 1 << 30
"""The driver and a desktop use up to this much of a card on which nothing computes."""


class Card(NamedTuple):
    """`used` and `total` are in bytes."""

    uuid: str
    model: str
    used: int
    total: int


class Cards:
    """The cards that NVML shows, in its order. There are none without NVIDIA's driver."""

    def __init__(self) -> None:
        self._stack = contextlib.ExitStack()
        self._library: Any = None
        self._handles: dict[str, Any] | None = None
        self._cards: list[Card] = []
        self._measured_at = -inf
        self._processes: dict[str, tuple[float, dict[int, int]]] = {}

    def close(self) -> None:
        self._stack.close()

    def _open(self) -> dict[str, Any]:
        library = self._library = self._stack.enter_context(nvml())
        handles = {}
        if library is not None:
            with contextlib.suppress(
                library.NVMLError
            ):  # a card has failed, so the later numbers are in doubt
                for index in range(library.nvmlDeviceGetCount()):
                    handle = library.nvmlDeviceGetHandleByIndex(index)
                    uuid = os.fsdecode(library.nvmlDeviceGetUUID(handle))
                    self._cards.append(Card(uuid, os.fsdecode(library.nvmlDeviceGetName(handle)), 0, 0))
                    handles[uuid] = handle
        return handles

    def measure(self, now: float) -> list[Card]:
        """Return all cards. The `total` is 0 if NVML refuses to measure one, as for a GB10."""
        if self._handles is None:
            self._handles = self._open()
        if now >= self._measured_at + FRESH_S:
            self._measured_at = now
            for index, card in enumerate(self._cards):
                with contextlib.suppress(self._library.NVMLError):
                    memory = self._library.nvmlDeviceGetMemoryInfo(self._handles[card.uuid])
                    self._cards[index] = card._replace(used=memory.used, total=memory.total)
        return self._cards

    def processes(self, card: Card, now: float, *, max_age_s: float = PROCESSES_FRESH_S) -> dict[int, int]:
        """Return the bytes of each process that computes on a card, by its id."""
        assert self._handles is not None
        measured_at, sizes = self._processes.get(card.uuid, (-inf, {}))
        if now >= measured_at + max_age_s:
            sizes = {}
            with contextlib.suppress(self._library.NVMLError):
                listed = self._library.nvmlDeviceGetComputeRunningProcesses(self._handles[card.uuid])
                sizes = {process.pid: process.usedGpuMemory or 0 for process in listed}
            self._processes[card.uuid] = now, sizes
        return sizes


def card_named(name: str, cards: Sequence[Card]) -> Card | None:
    """Return the card for an entry of an order. Among different models, CUDA's numbers differ from NVML's."""
    if not name.isdecimal():
        return next((card for card in cards if card.uuid.startswith(name)), None)
    is_known = int(name) < len(cards) and len({card.model for card in cards}) == 1
    return cards[int(name)] if is_known else None


def has_other_program(
    card: Card, processes: Mapping[int, int], own_pids: Collection[int], holders: Collection[int]
) -> bool:
    """Return whether a program outside the cluster uses a card. `holders` are the workers with a context there."""
    if not processes:
        return not holders and card.used > max(EMPTY_BYTES, card.total // 50)
    unlisted = sum(pid not in processes for pid in holders)  # they have other ids in NVML's list
    return sum(pid not in own_pids for pid in processes) > unlisted


def orders(visible: Order, cards: Sequence[Card], free: Collection[str]) -> list[Order]:
    """Return the order for each card that may be a worker's own. `free` has the names that nobody else uses.

    The first card always counts, because plain Python would use it. Another model might not run the same code.
    """
    first = card_named(visible[0], cards)
    found = [visible]
    for name in visible[1:] if first else ():
        card = card_named(name, cards)
        if name in free and card and first and card.model == first.model:
            found.append((name, *(other for other in visible if other != name)))
    return found
