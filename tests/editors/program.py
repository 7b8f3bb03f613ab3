"""Input for type checkers; it is never run. Exactly the lines that end with "# wrong" must be reported."""

import asyncio
from collections.abc import AsyncIterator, Generator, Iterator
from typing import Any, assert_type

import rustray
from rustray import ObjectRef, ObjectRefGenerator
from rustray.actor import ActorProxy


@rustray.remote
def square(x: int) -> int:
    return x * x


@rustray.remote(num_cpus=0.5, retry_exceptions=[OSError])
def label(value: float, unit: str = "m", *, digits: int = 2) -> str:
    return f"{value:.{digits}f} {unit}"


@rustray.remote
def total(*parts: int) -> int:
    return sum(parts)


@rustray.remote
def scaled(unit: str, *parts: int) -> str:
    return f"{sum(parts)} {unit}"


@rustray.remote
def count(n: int) -> Iterator[int]:
    yield from range(n)


@rustray.remote(max_retries=0)
def words() -> Generator[str]:
    yield "a"


@rustray.remote(num_returns=2)
def split(text: str) -> tuple[str, str]:
    return text[:1], text[1:]


@rustray.remote
def first(refs: list[ObjectRef[int]]) -> int:
    return rustray.get(refs[0])


@rustray.remote
def untyped(x, y=None):
    return x * y


@rustray.remote
def untyped_generator(n):
    yield n


@rustray.remote
def anything(x: Any) -> Any:
    return x


@rustray.remote
def factorial(n: int) -> int:
    return n * rustray.get(factorial.remote(n - 1)) if n else 1


def results() -> None:
    ref = square.remote(2)
    assert_type(ref, ObjectRef[int])
    assert_type(rustray.get(ref, timeout=1), int)
    assert_type(rustray.get([square.remote(x) for x in range(3)]), list[int])
    assert_type(rustray.get(label.options(num_cpus=2, name="a").remote(1.5)), str)
    assert_type(rustray.get(rustray.put([1.5])), list[float])
    assert_type(rustray.wait([ref], num_returns=1), tuple[list[ObjectRef[int]], list[ObjectRef[int]]])
    assert_type(ref.future().result(), int)
    assert_type(count.remote(3), ObjectRefGenerator[int])
    assert_type([rustray.get(word) for word in words.remote()], list[str])
    assert_type(split.remote("ab"), list[ObjectRef[Any]])
    assert_type(label.options(num_returns=3).remote(1), list[ObjectRef[Any]])
    rustray.get(split.options(num_returns=1).remote("ab"))
    rustray.wait([ref, count.remote(3)])
    rustray.get("model", version=2).predict()
    rustray.get(untyped.remote(ref, ref)).bit_length()
    rustray.get(anything.remote(ref)).bit_length()
    for item in untyped_generator.remote(1):
        rustray.get(item)


async def awaited() -> None:
    assert_type(await square.remote(2), int)
    assert_type(await asyncio.gather(square.remote(2), label.remote(1)), tuple[int, str])
    async for ref in count.remote(3):
        assert_type(await ref, int)
    async for version in rustray.watch("model"):
        await version


def arguments(ref: ObjectRef[int], unit: ObjectRef[str], bare: ObjectRef) -> None:
    assert_type(square.remote(ref), ObjectRef[int])
    square.remote(square.remote(square.remote(x=2)))
    square.remote(bare)
    label.remote(ref)
    label.remote(1.5, unit)
    label.remote(ref, unit="s", digits=3)
    label.remote(ref, unit, digits=3)
    total.remote()
    assert_type(total.remote(*[ref, ref]), ObjectRef[int])
    scaled.remote("m", *[ref, ref])
    first.remote([ref])
    untyped.remote(x=ref)
    functions: list[rustray.RemoteFunction] = [square, label]
    functions[0].remote(1)


def mistakes(ref: ObjectRef[int], unit: ObjectRef[str]) -> None:
    square.remote("text")  # wrong
    square.remote()  # wrong
    square.remote(1, 2)  # wrong
    square.remote(unit)  # wrong
    square.remote(y=1)  # wrong
    square(2)  # wrong
    label.remote(ref, digits="3")  # wrong
    label.remote(ref, digit=3)  # wrong
    label.options(num_cpus=2).remote("text")  # wrong
    label.options(num_cpu=2)  # wrong
    label.options(num_cpus="2")  # wrong
    total.remote(ref, unit)  # wrong
    rustray.remote(num_cpu=2)  # wrong
    rustray.get(ref).upper()  # wrong
    rustray.get([ref])[0].upper()  # wrong
    rustray.get(2)  # wrong
    rustray.wait(ref)  # wrong
    rustray.wait([2])  # wrong
    print(square.remote(2) + 1)  # wrong
    rustray.kill(ref)  # wrong
    rustray.inti()  # wrong
    rustray.util.ActorPol([])  # wrong


class Counter:
    LIMIT = 10

    def __init__(self, start: int, step: int = 1) -> None:
        self.value = start

    def plain(self) -> int:
        return self.add(1)

    @rustray.method
    def add(self, n: int) -> int:
        return self.value + n

    @rustray.method(concurrency_group="io")
    async def read(self, path: str) -> bytes:
        return await self.read(path)

    @rustray.method
    async def lines(self) -> AsyncIterator[str]:
        yield "a"

    @rustray.method(num_returns=2)
    def pair(self) -> tuple[int, int]:
        return 1, 2


RemoteCounter = rustray.remote(Counter)


def actors(ref: ObjectRef[int]) -> None:
    handle = RemoteCounter.options(name="a", lifetime="detached").remote(ref, step=RemoteCounter.LIMIT)
    rustray.get(handle.plain.remote()).bit_length()
    rustray.kill(handle)
    rustray.get(rustray.get_actor("a").plain.options(name="b").remote())
    rustray.remote(max_restarts=1)(Counter).remote(1)
    rustray.util.ActorPool([handle])
    RemoteCounter.remote("text")  # wrong
    RemoteCounter.remote()  # wrong
    RemoteCounter.options(max_retries=1)  # wrong
    handle.plain()  # wrong

    counter: ActorProxy[Counter] = RemoteCounter.remote(0)
    rustray.get(counter.add.remote(ref)).bit_length()
    rustray.get(counter.read.options(name="b").remote("path")).decode()
    [rustray.get(line).upper() for line in counter.lines.remote()]
    _left, _right = counter.pair.remote()
    rustray.kill(counter)
    counter.add.remote("text")  # wrong
    counter.ad.remote(1)  # wrong
    rustray.get(counter.add.remote(1)).upper()  # wrong


def modules() -> None:
    rustray.dashboard("nodes")
    rustray.clusters.list()
    print(rustray.errors.TaskError, rustray.runtime_context.RuntimeContext)
    print(rustray.actor.exit_actor, rustray.exceptions.RayTaskError, rustray.exceptions.GetTimeoutError)
    rustray.runtime_env.RuntimeEnv()
    rustray.testing.Cluster()
