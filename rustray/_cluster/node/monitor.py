"""Measures the usage of the machine, its GPUs and its workers."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Mapping, Set
from math import inf
from typing import TYPE_CHECKING, Any

import psutil

from rustray._base.model.rows import GpuRow
from rustray._base.system import batch_jobs
from rustray._base.system.gpus import nvml
from rustray._base.system.limits import usable_cpus
from rustray._base.system.processes import cpu_use, this_machine
from rustray._base.wire.messages.node_head import LinkUsage, UsageSample
from rustray._cluster.node.background import BackgroundMeasurement
from rustray._cluster.node.inspection import COMPUTES_PERCENT

if TYPE_CHECKING:
    from rustray._cluster.node.agent import NodeAgent
    from rustray._cluster.node.clients import WorkerProcess

log = logging.getLogger(__name__)

SAMPLE_S = 0.5
"""Seconds between two samples while a view shows them, and after a change of the leases or of the memory."""
STEADY_SAMPLE_S = 2.0
"""The same while workers run tasks."""
IDLE_SAMPLE_S = 4.0
"""The same while they only wait. A sample costs about 1 ms in the node, and as much in the head.

A sample has the mean rates since the previous one, so the means of the history do not depend on this. The memory is a
level, whose peak could fall between two samples. So its change starts a sample.
"""
MEMORY_CHANGE = 0.02
"""This share of the machine's memory is a change."""
MACHINE_SAMPLES = 2
"""Samples between two measurements of disks, networks and CPU limits, which take longer than the rest."""
DISK_S = 10.0
"""Seconds between two measurements of the free disk space."""
BUSY_S = 1.0
"""A worker counts as busy for this time after a task. By then, it has reported its next task."""


class Rates:
    def __init__(self) -> None:
        self._time: float | None = None
        self._counters: dict[str, float] = {}
        self.latest: dict[str, float] = {}  # the result of the last `take`

    def take(self, now: float, counters: Mapping[str, float]) -> dict[str, float]:
        """Return {"NAME_per_s": rate} since the last call. The rate is 0 for new counters and after a reset."""
        passed = now - self._time if self._time is not None else 0.0
        self.latest = {
            f"{name}_per_s": max(0.0, count - self._counters.get(name, count)) / passed if passed > 0 else 0.0
            for name, count in counters.items()
        }
        self._time = now
        self._counters = dict(counters)
        return self.latest


class Monitor:
    """Sends samples of one node to the head (see docs/reference.md)."""

    def __init__(self, node: NodeAgent) -> None:
        self._node = node
        self._sampled_at = -inf
        self._samples = 0
        self._cpus = 0.0
        self._memory = 0  # in the latest sample
        self._leases: Set[int] = set()
        self._had_news = False  # whether the latest sample came with news of tasks
        self._changed_at = -inf
        self._computes = False
        self._finished = 0  # the tasks of the owners on this node, until the latest sample
        self._rates = Rates()
        # Otherwise, the work before the first sample would be in no rate.
        counters = "tasks", "failed", "ran", "ran_failed", "spilled", "restored"
        self._rates.take(time.monotonic(), dict.fromkeys(counters, 0))
        self._machine = Rates()
        self._links = Rates()
        self._processes = Rates()
        self._id = this_machine().id
        self._disk = BackgroundMeasurement("rustray-disk")  # a network file system may hang
        self._measure_disk()
        self._gpus = GpuUsage()
        psutil.cpu_percent()  # the first call only starts the measurement
        self._gpus.start()

    def tick(self, now: float) -> None:
        """Do the measurements that are due. Called after each `NodeAgent.tick`."""
        node = self._node
        node.memory.tick()
        if self._has_changed():
            self._changed_at = now
        if now - self._sampled_at >= 0.9 * self._interval_s(now):
            self._sampled_at = now
            self._sample()

    def _interval_s(self, now: float) -> float:
        metrics = self._node.task_metrics
        # Further samples follow a change, because the end of `BUSY_S` and a silent task show only in them.
        if now - self._changed_at <= BUSY_S + SAMPLE_S:
            return SAMPLE_S
        if time.monotonic() < metrics.watched_until and (metrics.has_news or self._node.leases.are_active):
            return SAMPLE_S
        if metrics.has_news:  # the first news after a pause leave at once
            return STEADY_SAMPLE_S if self._had_news else SAMPLE_S
        return STEADY_SAMPLE_S if self._computes else IDLE_SAMPLE_S

    def _has_changed(self) -> bool:
        node = self._node
        before, self._leases = self._leases, set(node.leases.here)
        has_other_memory = abs(node.memory.used - self._memory) > MEMORY_CHANGE * node.memory.limit
        return has_other_memory or self._leases != before

    def stop(self) -> None:
        self._gpus.stop()

    def _sample(self) -> None:
        now = time.monotonic()
        node = self._node
        store = node.store.ledger.stats()
        workers = [worker for worker in node.pool.workers.values() if not worker.is_internal]
        metrics = node.task_metrics
        self._had_news = metrics.has_news
        metrics.note_started(node.leases.started_tasks(), time.time())
        counters = {
            "tasks": metrics.finished,
            "failed": metrics.failed,
            "ran": metrics.ran,
            "ran_failed": metrics.errors,
            "spilled": node.store.ledger.bytes_to_disk,
            "restored": node.store.restored,
        }
        if self._samples % MACHINE_SAMPLES == 0:
            self._cpus = usable_cpus()
            self._machine.take(now, machine_counters())
        self._samples += 1
        if now >= self._next_disk:
            self._disk.start(self._measure_disk)
        cpu = self._own_cpu(now)
        self._computes = cpu * self._cpus >= COMPUTES_PERCENT
        self._memory = node.memory.used
        values = {
            "time": time.time(),
            "cpu": cpu,
            "machine_cpu": psutil.cpu_percent(),
            "cpus": self._cpus,
            "memory": node.memory.used,
            "memory_total": node.memory.limit,
            **self._machine.latest,
            **self._rates.take(now, counters),
            "workers": len(workers),
            "busy": sum(self._is_busy(worker, now) for worker in workers),
            "suspended": sum(worker.suspended for worker in workers),
            "store": store["used"],
            "store_capacity": store["capacity"],
            "spilled": store["spilled_bytes"],
            "objects": store["objects"],
            "finished": metrics.ran - metrics.errors,
            "newly_finished": metrics.finished - self._finished,
            "failed": metrics.errors,
            "disk_free": self._disk_free,
        }
        self._finished = metrics.finished
        node.head(
            UsageSample(self._id, values, self._gpus.rows, self._link_rows(now), batch_jobs.slurm_job())
        )
        if not node.outage.lasts and (message := metrics.take()) is not None:
            node.head(message)

    def _measure_disk(self) -> None:
        self._next_disk = time.monotonic() + DISK_S
        try:
            self._disk_free = psutil.disk_usage(self._node.store.spill_folder).free
        except OSError:
            self._disk_free = 0  # nothing can be spilled there

    def _is_busy(self, worker: WorkerProcess, now: float) -> bool:
        """Return whether a worker runs the user's code. All counts of busy workers come from here."""
        if worker.suspended:
            return False
        if now - worker.task_since < BUSY_S or self._node.task_metrics.running_on(worker.client):
            return True
        if not worker.leases:
            return False
        # An actor does not report its constructor, its own threads, or a call that holds the GIL.
        return 100 * self._processes.latest.get(f"{worker.pid}_per_s", 0.0) >= COMPUTES_PERCENT

    def _own_cpu(self, now: float) -> float:
        """Return the percent of the cores that this node, its workers and their child processes use."""
        seconds = {"node": time.process_time()}
        for worker in self._node.pool.workers.values():
            if worker.pid and not worker.is_sleeping:
                seconds[str(worker.pid)] = cpu_use(worker.pid).seconds
        return min(100.0, 100 * sum(self._processes.take(now, seconds).values()) / self._cpus)

    def _link_rows(self, now: float) -> list[LinkUsage]:
        node = self._node
        links = node.neighbours.links()
        rates = self._links.take(
            now, {str(number): sent + node.store.sent_to(number) for number, _rtt, sent in links}
        )
        return [LinkUsage(number, rtt, rates[f"{number}_per_s"]) for number, rtt, _sent in links]


def machine_counters() -> dict[str, float]:
    """Return the bytes that disks and networks have moved since the start of the machine. Unknown counters are 0."""
    try:
        disk = psutil.disk_io_counters()
    except OSError, RuntimeError:
        disk = None  # a container may not see any disk
    try:
        interfaces = psutil.net_io_counters(pernic=True)
    except OSError:
        interfaces = {}
    networks = [counters for name, counters in interfaces.items() if not name.startswith("lo")]
    return {
        "disk_read": disk.read_bytes if disk is not None else 0,
        "disk_write": disk.write_bytes if disk is not None else 0,
        "net_in": sum(counters.bytes_recv for counters in networks),
        "net_out": sum(counters.bytes_sent for counters in networks),
    }


# -- GPUs --------------------------------------------------------------------------------------------------

GPU_S = 2.0
"""Seconds between two measurements."""


def _measure_gpu(library: Any, index: int) -> GpuRow:
    """NVML refuses single values, such as the utilisation in MIG mode, or the memory of a GB10."""
    row: GpuRow = {"index": index, "utilisation": None, "memory": None, "memory_total": None}
    handle = library.nvmlDeviceGetHandleByIndex
    with contextlib.suppress(library.NVMLError):
        row["utilisation"] = float(library.nvmlDeviceGetUtilizationRates(handle(index)).gpu)
    with contextlib.suppress(library.NVMLError):
        memory = library.nvmlDeviceGetMemoryInfo(handle(index))
        row["memory"], row["memory_total"] = memory.used, memory.total
    return row


class GpuUsage:
    """Measures the GPUs in a thread, because a measurement may take long. Without a GPU the thread ends."""

    def __init__(self) -> None:
        self.rows: list[GpuRow] = []
        self._stopped = threading.Event()

    def start(self) -> None:
        BackgroundMeasurement("rustray-gpus").start(self._run)

    def stop(self) -> None:
        """End the thread after its current measurement."""
        self._stopped.set()

    def _run(self) -> None:
        with nvml() as library:
            if library is None:
                return
            try:
                count = library.nvmlDeviceGetCount()
                while count and not self._stopped.is_set():
                    self.rows = [_measure_gpu(library, index) for index in range(count)]
                    self._stopped.wait(GPU_S)
            except library.NVMLError as error:
                log.warning("GPUs are not measured: %s", error)
