"""Chains of quick tasks, whose steps are sent to a worker in advance, give the same results as other chains."""

from __future__ import annotations

import os

import numpy as np
import pytest

import rustray
from rustray.client.session import current
from rustray.exceptions import TaskCancelledError, TaskTimeoutError
from tests.integration.tasks.functions import BIG, add
from tests.support import WAIT_S, Gate, eventually, tick, ticks


@rustray.remote(retry_exceptions=[OSError])
def step(count, action=None, *args):
    return count + 1 if action is None else action(count, *args)


@pytest.fixture(autouse=True)
def quick_steps(monkeypatch):
    """Let all tasks count as tiny, however slow the machine is."""
    monkeypatch.setattr("rustray.client.task_queue.RunTimes.add", lambda times, *_run: times.expect(1e-5))


def chain(*middle, function=step):
    """Return the refs of 41 steps. The step with the index 20 gets the arguments `middle`."""
    rustray.get(function.remote(0))
    with current().objects.lock:  # no answer is handled meanwhile
        refs = [function.remote(0)]
        for index in range(1, 41):
            refs.append(function.remote(refs[-1], *(middle if index == 20 else ())))
    return refs


def fail_once(count, path, how):
    if tick(path) == 1:
        if how == "crash":
            os._exit(1)
        raise OSError("once")
    return count + 1


def test_a_chain_has_followers_and_each_step_gets_its_own_argument():
    def append(items):
        items.append(len(items))
        return items

    grow = rustray.remote(lambda items: append(items))

    def runs_with_followers():
        """Steps follow only while the lease of the previous call is open. The values must be right in each case."""
        with current().objects.lock:
            first = grow.remote([])
            refs = [grow.remote(first), grow.remote(items=first)]
            have_followed = all(ref._entry.task.is_follower for ref in refs)
        assert rustray.get([first, *refs]) == [[0], [0, 1], [0, 1]]
        return have_followed

    eventually(runs_with_followers)


def test_an_error_reaches_the_later_steps():
    refs = chain(lambda count: 1 / 0)
    assert rustray.get(refs[19]) == 20
    with pytest.raises(ZeroDivisionError):
        rustray.get(refs[-1], timeout=WAIT_S)


@pytest.mark.parametrize("how", ["raise", "crash"])
def test_a_step_is_retried(tmp_path, how):
    assert rustray.get(chain(fail_once, tmp_path / "runs", how), timeout=WAIT_S) == list(range(1, 42))
    assert ticks(tmp_path / "runs") == 2


def test_a_large_result_reaches_the_next_step():
    assert (rustray.get(chain(lambda count: np.full(BIG, count, np.uint8))[-1], timeout=WAIT_S) == 40).all()


def test_a_step_waits_for_another_task():
    assert rustray.get(chain(lambda count: rustray.get(add.remote(count, 1)))[-1], timeout=WAIT_S) == 41


def test_a_cancelled_step_ends_the_chain(tmp_path):
    never = Gate(tmp_path / "never")
    refs = chain(lambda count: never.wait())
    never.wait_for_waiters()
    for index in (30, 20):
        rustray.cancel(refs[index])
        with pytest.raises(TaskCancelledError):
            rustray.get(refs[index + 5], timeout=WAIT_S)
    assert rustray.get(refs[19]) == 20


@pytest.mark.slow
def test_a_time_limit_ends_the_chain(tmp_path):
    never = Gate(tmp_path / "never")
    with pytest.raises(TaskTimeoutError):
        rustray.get(chain(lambda count: never.wait(), function=step.options(timeout=1))[-1], timeout=WAIT_S)


def test_long_dependants_of_a_quick_task_run_in_parallel(tmp_path):
    gate = Gate(tmp_path / "gate")
    rustray.get(step.remote(0))
    with current().objects.lock:
        first = step.remote(0)
        refs = [step.remote(first, lambda count: gate.wait() or count) for _ in range(2)]
    gate.wait_for_waiters(2)
    gate.open()
    assert rustray.get(refs) == [1, 1]
