"""Shares the cards of a node among work that has reserved no GPU. `gpu_cards` and `gpu_fit` have the rules.

- Each lease of a loop, a map or a task gets the card with the fewest leases of its class.
- A loop or a map gets only as many leases as fit. Plain tasks have no such limit, because they may wait for each other.
- An iteration that runs out of memory beside other work runs again, once that work has made room.
- An idle worker keeps its values on a card until other work needs the card.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from rustray._base.model.exits import ExitKind
from rustray._base.model.ids import LeaseNumber
from rustray._base.system.gpus import device_names
from rustray._base.text import byte_size
from rustray._base.wire.messages.client_node import GpusUsed, Revoke
from rustray._base.wire.messages.node_head import GpuRoom
from rustray._base.wire.messages.specs import ClassSpec, Environment
from rustray._cluster.node import gpu_cards
from rustray._cluster.node.clients import Clients, WorkerProcess
from rustray._cluster.node.gpu_cards import Card, Cards, Order, card_named
from rustray._cluster.node.gpu_fit import CardShares, Fit, is_needed
from rustray._cluster.node.gpu_slots import VARIABLE, Device, GpuSlots
from rustray._cluster.node.jobs import NodeTaskClasses
from rustray._cluster.node.worker_pool import WorkerPool

if TYPE_CHECKING:
    from rustray._cluster.node.leases import WorkerLease

FORGET_S = 2.0
"""A class is measured anew after this time without a lease, because its next run may have other variables."""
NO_LIMIT = 256
"""The scheduler is not notified of a larger room, which changes often and limits nothing."""


@dataclass(eq=False)
class GpuSharing:
    """`_leases` are the leases of this node's workers."""

    _clients: Clients
    _classes: NodeTaskClasses
    _pool: WorkerPool
    _slots: GpuSlots
    _leases: Mapping[LeaseNumber, WorkerLease]
    _head: Callable[[GpuRoom], None]
    _cards: Cards = field(default_factory=Cards)
    _shares: dict[str, CardShares] = field(default_factory=dict)
    _fits: dict[bytes, Fit] = field(default_factory=dict)
    _orders: dict[bytes, list[Order]] = field(default_factory=dict)
    """The orders that each class may use."""
    _finders: dict[bytes, Callable[[list[Card], float], list[Order]]] = field(default_factory=dict)
    """Finds them again. A class at its limit gets no new lease, but must notice a card that has become free."""
    _with_numbers: set[bytes] = field(default_factory=set)
    """The classes that name a GPU by its number."""
    _reported: dict[bytes, int | None] = field(default_factory=dict)

    def close(self) -> None:
        self._cards.close()

    def on_joined(self) -> None:
        """The head may be a new one, which has no report yet."""
        self._reported = dict.fromkeys(self._reported, 0)

    @property
    def is_measuring(self) -> bool:
        return any(lease.client and lease.worker.cards for lease in self._leases.values())

    # -- new leases ------------------------------------------------------------------------------------

    def choose(self, key: bytes, spec: ClassSpec, environment: Environment) -> list[Order]:
        """Return the orders that suit a new lease without a reservation, the best first. Without any, it must wait."""
        if not self._slots.own:
            return [()]
        now = time.monotonic()
        cards = self._measure(now)
        self._finders[key] = partial(self._find_orders, key, spec, environment)
        orders = self._finders[key](cards, now)
        self._orders[key] = orders
        counts = Counter(worker.gpu_order for _number, worker in self._running(key))
        if spec.get("is_iterated"):
            fit = self._fits.setdefault(key, Fit(now))
            fit.used_at = now
            if self._must_wait(fit, now):
                return []
            rooms = self._rooms(key, cards)
            orders = [order for order in orders if counts[order] < rooms[order]]
        fewest = min((counts[order] for order in orders), default=0)
        users = Counter(lease.worker.gpu_order for lease in self._leases.values() if lease.worker.cards)
        return sorted((order for order in orders if counts[order] == fewest), key=users.__getitem__)

    def _find_orders(
        self, key: bytes, spec: ClassSpec, environment: Environment, cards: list[Card], now: float
    ) -> list[Order]:
        own_variables = (spec.get("runtime_env") or environment["runtime_env"] or {}).get("env_vars", {})
        variables = {} if "has_own_gpus" in environment else environment["env"] | spec.get("devices", {})
        visible = self._visible({**variables, **own_variables}, cards)
        orders = [visible]
        if len(visible) > 1 and spec.get("spreads") and key not in self._with_numbers:
            allowed = () if VARIABLE in own_variables else self._slots.chosen(variables) or self._slots.own
            orders = gpu_cards.orders(visible, cards, self._free_among(allowed, cards, now))
        return orders

    def is_spreading(self, key: bytes) -> bool:
        return len(self._orders.get(key, ())) > 1

    def _visible(self, variables: Mapping[str, str | None], cards: list[Card]) -> Order:
        if (value := variables.get(VARIABLE)) is not None:
            return tuple(device_names(value))
        return self._slots.visible or tuple(map(str, range(len(cards))))

    def _free_among(self, devices: Collection[Device], cards: list[Card], now: float) -> set[str]:
        """Return the names of the devices that neither a reservation nor another program uses."""
        workers = self._pool.workers.values()
        own_pids = {*(worker.pid for worker in workers), *self._driver_pids()}
        free = set()
        for device in devices:
            if (card := card_named(str(device), cards)) and not self._slots.is_reserved(device):
                holders = [worker.pid for worker in workers if card.uuid in worker.cards]
                if not gpu_cards.has_other_program(card, self._cards.processes(card, now), own_pids, holders):
                    free.add(str(device))
        return free

    def _driver_pids(self) -> set[int]:
        return {driver.spec.get("pid", 0) for driver in self._clients.drivers()}

    def _must_wait(self, fit: Fit, now: float) -> bool:
        """Return whether the memory that an iteration has lacked is still in use."""
        fit.waits_for &= {number for number, lease in self._leases.items() if not lease.worker.blocked}
        asked = filter(None, map(self._pool.workers.get, fit.asked))
        return bool(fit.waits_for) or any(self._pool.is_leaving(worker, now) for worker in asked)

    def idle_on(self, devices: Collection[Device]) -> list[WorkerProcess]:
        """Return the workers without a lease and a reservation that may have a context on these devices."""
        holders = [w for w in self._pool.workers.values() if w.cards and not (w.leases or w.setting.gpus)]
        cards = self._cards.measure(time.monotonic()) if holders else []
        named = [card_named(str(device), cards) for device in devices]
        return [w for w in holders if any(card is None or card.uuid in w.cards for card in named)]

    # -- measurements ----------------------------------------------------------------------------------

    def on_used(self, message: GpusUsed, worker: WorkerProcess) -> None:
        worker.has_started_cuda = True
        worker.cards = message.cards
        worker.has_gpu_values = message.has_values
        if message.uses_other_number and worker.leases:
            self._with_numbers.add(worker.key)

    def _running(self, key: bytes) -> Iterator[tuple[LeaseNumber, WorkerProcess]]:
        for number, (worker, client, own_key) in self._leases.items():
            if client and own_key == key and worker.termination is None:
                yield number, worker

    def _cards_of(self, worker: WorkerProcess, cards: list[Card]) -> Collection[str]:
        """A worker reports its context a moment after it has taken memory. So its class shows what to expect."""
        if worker.cards or not worker.leases:
            return worker.cards
        fit = self._fits.get(worker.key)
        if fit is not None and worker.gpu_order in fit.cards:
            return fit.cards[worker.gpu_order]
        card = card_named(worker.gpu_order[0], cards) if worker.gpu_order and fit else None
        return [card.uuid] if card else ()

    def _measure(self, now: float) -> list[Card]:
        cards = self._cards.measure(now)
        workers = [worker for worker in self._pool.workers.values() if worker.actor is None]
        for worker in workers:
            if worker.cards and worker.leases and (fit := self._fits.get(worker.key)):
                fit.cards.setdefault(worker.gpu_order, set()).update(worker.cards)
        uuids = {worker: self._cards_of(worker, cards) for worker in workers}
        for card in cards:
            users = [worker for worker in workers if card.uuid in uuids[worker]]
            running = {worker.client: worker for worker in users if worker.leases}
            shares = self._shares.setdefault(card.uuid, CardShares())
            shares.update(card.used, running, [worker.client for worker in users if not worker.leases])
            if not any(self._pool.is_leaving(worker, now) for worker in users):
                for worker in running.values():
                    if worker.cards and (fit := self._fits.get(worker.key)):
                        fit.need = max(fit.need, shares.workers[worker.client])
        return cards

    def _rooms(self, key: bytes, cards: list[Card]) -> dict[Order, float]:
        capacities = {card.uuid: card.total - self._shares[card.uuid].others for card in cards if card.total}
        return {order: self._fits[key].room(order, capacities) for order in self._orders[key]}

    def tick(self, now: float) -> None:
        if not (self._orders or any(worker.cards for worker in self._pool.workers.values())):
            return
        known = self._classes.by_key
        self._orders = {key: orders for key, orders in self._orders.items() if key in known}
        self._finders = {key: self._finders[key] for key in self._orders}
        self._reported = {key: count for key, count in self._reported.items() if key in known}
        self._with_numbers &= known.keys()
        for lease in self._leases.values():
            if fit := self._fits.get(lease.key):
                fit.used_at = now
        self._fits = {
            key: fit for key, fit in self._fits.items() if key in known and now < fit.used_at + FORGET_S
        }
        if self._reported or any(worker.cards for worker in self._pool.workers.values()):
            cards = self._measure(now)
            for key in self._fits:
                self._orders[key] = self._finders[key](cards, now)
                self._limit(key, cards)
            self._retire_holders(cards, now)

    def _limit(self, key: bytes, cards: list[Card]) -> None:
        """Report the room of a class to the scheduler, and take back the leases that exceed it."""
        running = list(self._running(key))
        if not running:
            return
        rooms = self._rooms(key, cards)
        total = sum(rooms.values())
        count = int(total) if total <= NO_LIMIT else None
        if count != self._reported.get(key):
            self._reported[key] = count
            self._head(GpuRoom(running[0][0], count))
        staying: Counter[Order] = Counter()
        for number, worker in sorted(running, key=lambda entry: (not entry[1].cards, entry[0])):
            staying[worker.gpu_order] += not worker.is_surplus
            if staying[worker.gpu_order] > rooms.get(worker.gpu_order, math.inf) and not worker.is_surplus:
                worker.is_surplus = True
                self._clients.send(worker.leases[number], Revoke(number, worker.leases[number]))

    def _retire_holders(self, cards: list[Card], now: float) -> None:
        keys = {lease.key for lease in self._leases.values()}
        for worker in self._pool.spare_workers(now):
            if worker.key in keys:  # the memory of its own class may still grow
                worker.cards_after_work.clear()
            must_leave = worker.is_surplus and bool(worker.cards)
            for card in cards:
                if card.uuid in worker.cards:
                    before = min(card.used, worker.cards_after_work.get(card.uuid, card.used))
                    worker.cards_after_work[card.uuid] = before
                    must_leave |= is_needed(card, before)
            if must_leave:
                self._pool.retire(worker)

    # -- questions of workers --------------------------------------------------------------------------

    def on_number_named(self, worker: WorkerProcess, has_started: bool) -> str:
        """The work of a worker names a GPU by its number, and has not begun. Return the program's own order."""
        self._with_numbers.add(worker.key)
        visible = self._orders.get(worker.key, [worker.gpu_order])[0]
        if has_started and worker.gpu_order != visible:
            self._pool.kill(worker, ExitKind.REQUEUE, "had its GPUs in another order than its task needs")
        else:
            worker.gpu_order = visible
        return ",".join(visible)

    def on_full(self, worker: WorkerProcess, may_repeat: bool) -> str:
        """A worker has run out of GPU memory. End it if its work runs again. Return a note for its error."""
        now = time.monotonic()
        cards = self._measure(now)
        uuids = set(self._cards_of(worker, cards))
        others = [w for w in self._pool.workers.values() if w is not worker and not uuids.isdisjoint(w.cards)]
        note = " ".join(self._describe(card, worker, now) for card in cards if card.uuid in uuids)
        spare = [other for other in self._pool.spare_workers(now) if other in others]
        for other in spare:
            self._pool.retire(other)
        fit, cls = self._fits.get(worker.key), self._classes.by_key.get(worker.key)
        if (
            may_repeat
            and fit
            and cls
            and cls.spec.get("retriable")
            and self._makes_room(fit, worker, others, now)
        ):
            fit.asked.add(worker.client)
            self._pool.kill(worker, ExitKind.REQUEUE, "has run out of GPU memory beside other work")
            self._limit(worker.key, cards)
        if spare:
            return f"{note} The idle workers are ending now, so try again."
        return note

    def _makes_room(self, fit: Fit, worker: WorkerProcess, others: list[WorkerProcess], now: float) -> bool:
        """Return whether an iteration will have more memory in its next attempt."""
        rivals = [
            w for _n, w in self._running(worker.key) if w is not worker and w.gpu_order == worker.gpu_order
        ]
        leaving = {other.client for other in others if self._pool.is_leaving(other, now)}
        is_new = not leaving <= fit.asked
        fit.asked |= leaving
        if fit.on_full(worker.gpu_order, len(rivals), worker.task_since, now) or is_new:
            return True
        tasks = [other for other in others if other.actor is None and not other.blocked]
        fit.waits_for = {number for other in tasks for number in other.leases}
        return bool(fit.waits_for)

    def _describe(self, card: Card, worker: WorkerProcess, now: float) -> str:
        processes = self._cards.processes(card, now, max_age_s=0.0)
        text = f"The GPU has {byte_size(card.total)}, and {byte_size(card.used)} are in use"
        if worker.pid not in processes:  # in a container
            return f"{text}. The notebook, actors, workspaces and other programs may hold a part of it."
        names = dict.fromkeys(self._driver_pids(), "the notebook or script")
        for other in self._pool.workers.values():
            kind = "other tasks" if other.leases else "idle workers"
            names[other.pid] = "actors and workspaces" if other.actor else kind
        names[worker.pid] = "this worker"
        sizes: Counter[str] = Counter()
        for pid, size in processes.items():
            sizes[names.get(pid, f"another program (pid {pid})")] += size
        return f"{text}: {', '.join(f'{byte_size(size)} by {name}' for name, size in sizes.most_common())}."
