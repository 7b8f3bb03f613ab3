"""A program that does what users do. It runs the steps that its input names, and prints the result of each."""

import fcntl
import json
import os
import resource
import sys
import tempfile
import time
import traceback
from pathlib import Path

import numpy as np
import psutil
import pytest

import rustray
from rustray import clusters
from rustray._base.system import processes
from tests.support import WAIT_S, Gate, eventually, is_running


def get(refs):
    return rustray.get(refs, timeout=WAIT_S)


def new_gate():
    return Gate(Path(tempfile.mkdtemp()) / "gate")


def task():
    assert get([rustray.remote(lambda x: x * x).remote(i) for i in range(4)]) == [0, 1, 4, 9]


def many_tasks():
    same = rustray.remote(lambda x: x)
    assert sum(get([same.remote(i) for i in range(2000)])) == 1999000


def array():
    values = np.arange(1_250_000.0)
    doubled = rustray.remote(lambda a: 2 * a).remote(rustray.put(values))
    assert (get(doubled) == 2 * values).all()


def array_is_shared():
    ref = rustray.put(np.ones(5_000_000))
    before = psutil.Process().memory_full_info().uss
    views = [get(ref) for _ in range(3)]
    grown = (psutil.Process().memory_full_info().uss - before) >> 20
    assert grown < 20, f"three reads of 38 MiB took {grown} MiB of private memory"
    views[0][0] = 5
    assert [view[0] for view in views] == [5, 1, 1] and get(ref)[0] == 1


def actor():
    @rustray.remote
    class Counter:
        value = 0

        def add(self):
            self.value += 1
            return self.value

    counter = Counter.remote()
    assert get([counter.add.remote() for _ in range(3)]) == [1, 2, 3]


def worker_crash():
    with pytest.raises(rustray.exceptions.WorkerCrashedError, match=r"(status|code) 3\b"):
        get(rustray.remote(max_retries=0)(lambda: os._exit(3)).remote())


def preemption():
    gate = new_gate()
    long = [rustray.remote(lambda: gate.wait()).remote() for _ in range(2)]
    gate.wait_for_waiters(2)
    assert get(rustray.remote(priority=1)(lambda: 1).remote()) == 1
    gate.open()
    assert get(long) == [None, None]


def file_lock():
    @rustray.remote
    class Holder:
        def lock(self, path):
            self.file = open(path, "w")
            fcntl.lockf(self.file, fcntl.LOCK_EX)
            return os.getpid()

        def unlock(self):
            fcntl.lockf(self.file, fcntl.LOCK_UN)

    holder = Holder.remote()
    pid = get(holder.lock.remote(os.path.join(tempfile.mkdtemp(), "lock")))
    assert processes.has_file_lock(pid)
    get(holder.unlock.remote())
    assert not processes.has_file_lock(pid)


def workers_and_zygote_are_no_forks():
    worker = psutil.Process(get(rustray.remote(lambda: os.getpid()).remote()))
    assert "rustray._worker" in worker.cmdline()
    assert "rustray._cluster.node.zygote" in worker.parent().cmdline()


def memory_is_in_bytes():
    rss = psutil.Process().memory_info().rss
    assert rss / 2 < processes.own_memory() < rss * 2
    assert rss / 2 < processes.peak_memory() < rss * 100


def remote_cell():
    from IPython.core.interactiveshell import InteractiveShell
    from traitlets.config import Config

    shell = InteractiveShell.instance(config=Config(HistoryManager={"enabled": False}))
    for cell in ("%load_ext rustray", "x = 20", "%%remote -o y\ny = 2 * x + 2"):
        shell.run_cell(cell).raise_error()
    assert shell.user_ns["y"] == 42


def spilling():
    rustray.shutdown()
    rustray.init(num_cpus=1, object_store_memory=32 << 20)
    try:
        refs = [rustray.put(np.full(1 << 20, i)) for i in range(8)]
        assert [int(get(ref).sum()) >> 20 for ref in refs] == list(range(8))
    finally:
        rustray.shutdown()


def shutdown_ends_all_processes():
    get(rustray.remote(lambda: None).remote())
    rustray.remote(lambda: time.sleep(600)).remote()
    started = psutil.Process().children(recursive=True)
    assert len(started) >= 3
    rustray.shutdown()
    eventually(lambda: not any(is_running(process.pid) for process in started))


def three_heads():
    rustray.shutdown()
    cluster = clusters.start("three", heads=3, nodes=2, num_cpus=1)
    try:
        assert "three" in [one.name for one in clusters.list()]
        rustray.init("three")
        gate = new_gate()  # both nodes must run a task, so one task needs a relay and a copy of the array
        ones = rustray.put(np.ones(500_000))
        sums = [
            rustray.remote(preemptible=False)(lambda a: gate.wait() or a.sum()).remote(ones) for _ in "ab"
        ]
        gate.wait_for_waiters(2)
        gate.open()
        assert get(sums) == [500_000, 500_000]
    finally:
        rustray.shutdown()
        cluster.stop()


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    results = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    steps = dict(globals())
    for line in sys.stdin:
        try:
            if not rustray.is_initialized():
                rustray.init(num_cpus=2)
            steps[line.strip()]()
            problem = ""
        except Exception, pytest.fail.Exception:
            problem = traceback.format_exc()
        print(json.dumps(problem), file=results, flush=True)
