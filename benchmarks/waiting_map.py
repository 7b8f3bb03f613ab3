"""Measures a map that waits for a web service: 2,000 HTTP calls of 0.2 s, 100 at a time.

    python -m benchmarks.waiting_map --pairs 3

Each side runs in a new process. Its time includes the start of its workers, but not `init`. Its memory is the
proportional set size of all its processes, near the end. The client is aiohttp, which lets `gather` reach the limit
of 500 calls per second. This needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
import time
from urllib.request import urlopen

import psutil

COUNT = 2000
AT_ONCE = 100
CALL_S = 0.2


def with_gather(urls: list[str]) -> float:
    import aiohttp

    async def fetch_all() -> list[bytes]:
        async def fetch(url: str) -> bytes:
            async with session.get(url) as response:
                return bytes(await response.read())

        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=AT_ONCE)) as session:
            return await asyncio.gather(*map(fetch, urls))

    began = time.perf_counter()
    assert asyncio.run(fetch_all()) == [b"ok"] * COUNT
    return time.perf_counter() - began


def with_async_map(urls: list[str]) -> float:
    import aiohttp

    import rustray

    session = rustray.per_worker(aiohttp.ClientSession)

    async def fetch(url: str) -> bytes:
        async with session().get(url) as response:
            return bytes(await response.read())

    rustray.init("local", num_cpus=2)
    began = time.perf_counter()
    assert rustray.map(fetch, urls, max_concurrency=AT_ONCE, progress=False) == [b"ok"] * COUNT
    return time.perf_counter() - began


def with_processes(urls: list[str]) -> float:
    import rustray

    rustray.init("local", num_cpus=2)
    began = time.perf_counter()
    answers = rustray.map(lambda url: urlopen(url).read(), urls, num_cpus=2 / AT_ONCE, progress=False)
    assert answers == [b"ok"] * COUNT
    return time.perf_counter() - began


SIDES = {"gather": with_gather, "rustray": with_async_map, "processes": with_processes}


def memory_mib() -> float:
    total = 0
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += process.memory_full_info().pss
    return total / 2**20


async def measure(side: str) -> tuple[float, float]:
    """Serve one run. Return its seconds and its memory."""
    requests = 0
    memory: list[asyncio.Task[float]] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal requests
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while await reader.readuntil(b"\r\n\r\n"):
                requests += 1
                if requests == COUNT - 3 * AT_ONCE:
                    memory.append(asyncio.create_task(asyncio.to_thread(memory_mib)))
                await asyncio.sleep(CALL_S)
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")

    async with await asyncio.start_server(serve, "127.0.0.1", backlog=4 * AT_ONCE) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        command = sys.executable, "-m", "benchmarks.waiting_map", "--sides", side, "--url", url
        child = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        printed, _errors = await child.communicate()
    return float(printed), await memory[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    parser.add_argument("--url", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.url:
        print(SIDES[arguments.sides[0]]([arguments.url] * COUNT))
        return
    for number in range(arguments.pairs):
        for side in arguments.sides:
            if side == "processes" and number > 0:
                continue
            seconds, memory = asyncio.run(measure(side))
            print("waiting_seconds", side, seconds)
            print("waiting_memory", side, memory, flush=True)


if __name__ == "__main__":
    main()
