"""The decisions about batches."""

import itertools
import random

import pytest

from rustray._maps.plan import FIRST_ELEMENTS, MAX_BATCH, Batch, Plan


def warm(count: int, element_s: float = 1e-4, may_batch: bool = True) -> Plan[str]:
    """Return a plan whose first element has finished."""
    plan = Plan[str](may_batch, True)
    plan.add("chunk", count)
    plan.on_success()
    assert plan.on_outcome(take(plan), 1, element_s) == range(1)
    return plan


def take(plan: Plan[str], workers: int = 2) -> Batch[str]:
    batch = plan.next_batch(workers)
    assert batch is not None
    return batch


def span(batch: Batch[str]) -> tuple[int, int]:
    return batch.start, batch.stop


@pytest.mark.parametrize(("element_s", "size"), [(1e-9, MAX_BATCH), (1e-3, 50), (0.04, 1), (600, 1)])
def test_batches_follow_the_run_time(element_s: float, size: int) -> None:
    assert span(take(warm(10**6, element_s))) == (1, 1 + size)


def test_a_slow_check_makes_batches_longer_and_large_values_make_them_shorter() -> None:
    plan = warm(10**6, element_s=0.125)
    plan.check_s = 0.25
    assert take(plan).size == 30
    plan.element_bytes = 2 << 20
    assert take(plan).size == 4


def test_a_batch_with_a_slow_check_may_take_longer_than_expected() -> None:
    plan = warm(21, element_s=0.02)
    plan.check_s = 0.2
    batch = take(plan, workers=2)
    assert batch.seconds > 5 * batch.size * 0.02


def sizes_with_a_slow_check(count: int) -> list[int]:
    plan = warm(count, element_s=0.02)
    plan.check_s = 0.2
    sizes = []
    while plan.waiting:
        batch = take(plan, workers=2)
        sizes.append(batch.size)
        plan.on_outcome(batch, batch.size, 0.02 * batch.size)
    return sizes


def test_a_slow_check_gives_each_worker_one_batch_of_a_short_map_but_a_long_map_still_has_a_tail() -> None:
    assert sizes_with_a_slow_check(240) == [120, 119]
    assert sizes_with_a_slow_check(2400)[-4:] == [150, 75, 37, 37]


def test_batches_grow_when_no_further_worker_arrives_and_shrink_towards_the_end() -> None:
    plan = warm(20_000, 0.01)
    plan.on_workers(64, now=1.0)
    assert span(take(plan, workers=64)) == (1, 6)
    plan.on_workers(64, now=1.1)
    counts = []
    while plan.waiting:
        batch = take(plan, workers=64)
        counts.append(batch.stop - batch.start)
        assert 0.01 * counts[-1] < batch.seconds < 1.0
        plan.on_outcome(batch, counts[-1], 0.01 * counts[-1])
    assert counts[0] >= 69 and counts[-2] == 6 and len(counts) < 500


def test_a_known_speed_needs_no_trial_until_an_element_fails() -> None:
    plan = Plan[str](True, True, element_s=1e-6)
    plan.add("chunk", 32)
    batch = take(plan)
    assert span(batch) == (0, 32)
    plan.on_outcome(batch, 1, 1e-6)
    plan.on_errors({0: "NameError"})
    assert span(take(plan)) == (1, 2)


@pytest.mark.parametrize(
    ("slots", "count", "element_s", "sizes"),
    [(16, 16, 0.01, [1] * 16), (2, 32, 0.001, [16, 16]), (16, 32, 1e-6, [32])],
)
def test_a_small_map_gives_each_useful_worker_one_batch(
    slots: int, count: int, element_s: float, sizes: list[int]
) -> None:
    plan = Plan[str](may_batch=True, may_give_up=True, element_s=element_s, slots=slots)
    plan.add("chunk", count)
    assert [batch.size for batch in iter(lambda: plan.next_batch(workers=0), None)] == sizes


def test_workers_share_the_last_elements() -> None:
    assert span(take(warm(161, 1e-3), workers=8)) == (1, 21)


def test_the_number_of_batches_grows_with_the_workers() -> None:
    plan = warm(1000, may_batch=False)
    assert [len(list(iter(lambda n=n: plan.next_batch(n), None))) for n in (0, 1, 4)] == [4, 0, 6]


def test_elements_behind_a_long_one_go_to_other_workers() -> None:
    plan = warm(10_000)
    batch = take(plan)
    assert plan.on_stall(batch, 7, has_results=True) == range(1, 8)
    assert plan.on_stall(batch, 7, has_results=False) == range(0)
    assert span(take(plan)) == (9, 10)
    assert plan.on_outcome(batch, 8, 60.0) == range(8, 9)


def test_an_overdue_element_does_not_run_again() -> None:
    plan = warm(10_000)
    assert plan.on_lost(take(plan), overdue=30) == range(30, 31)
    assert [span(take(plan)) for _ in range(2)] == [(1, 30), (31, 501)]


@pytest.mark.parametrize(("odd", "gives_up"), [(None, True), (3, False), (FIRST_ELEMENTS, True)])
def test_a_map_gives_up_if_the_first_elements_fail_alike(odd: int | None, gives_up: bool) -> None:
    plan = Plan[str](True, True)
    plan.add("chunk", 100)
    for index in reversed(range(FIRST_ELEMENTS + 1)):
        assert not plan.gives_up
        plan.on_errors({index: "other" if index == odd else "NameError"})
    assert plan.gives_up == gives_up


@pytest.mark.parametrize("seed", range(30))
def test_each_element_ends_once_and_only_crashing_elements_are_blamed(seed: int) -> None:
    chance, count = random.Random(seed), 3000
    crashing = set(chance.sample(range(1, count), 3))
    plan, ended, blamed = warm(count), [0], set()
    while plan.waiting or plan.batches:
        while plan.next_batch(chance.randrange(4)):
            pass
        batch = chance.choice(sorted(plan.batches, key=span))
        done = batch.start - batch.first
        finished = chance.randint(done + 1, batch.stop - batch.first)
        if crashing & set(range(batch.first, batch.first + finished)):
            ended += (lost := plan.on_lost(batch))
            blamed |= set(lost)
        elif chance.random() < 0.2 and batch.stalled is None:
            ended += plan.on_stall(batch, finished - 1, chance.random() < 0.5)
        else:
            ended += plan.on_outcome(batch, finished, finished * 1e-4)
    assert sorted(ended) == list(range(count)) and blamed == crashing


@pytest.mark.parametrize("seed", range(20))
def test_groups_are_whole_until_they_fail_and_only_bad_inputs_are_blamed(seed: int) -> None:
    chance = random.Random(seed)
    size = chance.choice([1, 2, 7, 64])
    bad = set(chance.sample(range(3000), 3))
    plan = Plan[str](may_batch=True, may_give_up=False, group=size)
    plan.add("chunk", 3000)
    ended: list[int] = []
    blamed: set[int] = set()
    while plan.waiting or plan.batches:
        while plan.next_batch(chance.randrange(4)):
            pass
        batch = chance.choice(sorted(plan.batches, key=span))
        positions = range(batch.start, batch.stop)
        groups = [positions[at : at + size] for at in range(0, len(positions), size)]
        for group in groups:
            first = group.start // size * size
            whole = range(first, min(first + size, 3000))
            assert group == whole or not bad.isdisjoint(whole)
        good = list(itertools.takewhile(bad.isdisjoint, groups[: chance.randint(1, len(groups))]))
        finished = sum(map(len, good))
        failed = groups[len(good)] if len(good) < len(groups) and bad & {*groups[len(good)]} else ()
        if chance.random() < 0.2 and (failed or good):
            ended += plan.on_stall(batch, finished - (0 if failed else len(good[-1])), chance.random() < 0.5)
        if len(failed) == 1 or (failed and chance.random() < 0.5):
            ended += (lost := plan.on_lost(batch))
            blamed |= set(lost)
        else:
            ended += plan.on_outcome(batch, finished, finished * 1e-4, len(failed))
    assert sorted(ended) == list(range(3000)) and blamed == bad
