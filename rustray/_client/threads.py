"""The numbers of threads, and the protection of the main thread from Ctrl-C."""

from __future__ import annotations

import itertools
import threading
from _signal import SIGINT, getsignal, signal  # type: ignore[import-not-found]
from collections.abc import Callable

# Numbers of the threads. The system may reuse the idents of threads, but not these numbers.

_NAME = "_rustray_number"
_numbers = itertools.count(1)


def number_of(thread: threading.Thread) -> int:
    """Return the number of a thread. It is at least 1 and never changes."""
    number: int = thread.__dict__.setdefault(_NAME, next(_numbers))
    return number


def numbers_alive() -> set[int]:
    return {number_of(thread) for thread in threading.enumerate()}


def is_background_thread() -> bool:
    """Return whether RustRay has started the calling thread. The names of all its threads have the same prefix."""
    return threading.current_thread().name.startswith("rustray-")


class _Present(threading.local):
    """The number of the calling thread. Reading it costs as little as reading an attribute."""

    def __init__(self) -> None:  # called once in each thread
        self.number = number_of(threading.current_thread())


present = _Present()


# This class uses `_signal`, because the functions of `signal` convert each value to an enum, which is ten times slower.

_main_thread = threading.main_thread().ident


class Shield:
    """A context manager that postpones SIGINT in the main thread until the context ends. It can be nested.

    Python may run a signal handler between any two instructions of the main thread, and the default handler raises
    KeyboardInterrupt. A task that was taken from its queue, but not yet sent, would be lost.

    The shield's handler is installed only inside the context. `asyncio.run` and trio handle Ctrl-C only if they find
    Python's default handler.

    `on_signal` is called when a signal is postponed, so that the thread stops waiting.
    """

    __slots__ = ("_depth", "_handler", "_installed", "_on_signal", "pending")

    def __init__(self, on_signal: Callable[[], None]) -> None:
        self._on_signal = on_signal
        self._depth = 0
        self._handler: Callable[[int, object], object] | None = None
        self._installed = self._on_sigint  # kept, because each access creates a new bound method
        self.pending: list[tuple[int, object]] = []

    def __enter__(self) -> None:
        if threading.get_ident() == _main_thread:
            if self._depth == 0:
                handler = getsignal(SIGINT)
                if handler is not self._installed and callable(handler):
                    self._handler = handler
                    signal(SIGINT, self._installed)
            self._depth += 1

    def __exit__(self, *_exc: object) -> None:
        if threading.get_ident() == _main_thread:
            self._depth -= 1
            if self._depth == 0:
                try:
                    self._uninstall()
                    while self.pending:
                        self._call(*self.pending.pop())
                finally:
                    self.pending.clear()  # a second Ctrl-C must not interrupt a later call

    def _on_sigint(self, number: int, frame: object) -> None:
        if self._depth:
            self.pending.append((number, frame))
            self._on_signal()
            return
        # The signal has arrived inside `__enter__` or `__exit__`.
        try:
            self._call(number, frame)
        except BaseException:
            self._uninstall()
            raise

    def _call(self, number: int, frame: object) -> None:
        if self._handler is not None:
            self._handler(number, frame)

    def _uninstall(self) -> None:
        if getsignal(SIGINT) is self._installed:
            signal(SIGINT, self._handler)
