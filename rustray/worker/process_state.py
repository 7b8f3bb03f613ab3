"""Restores what a task has changed in its worker process, so that the next task finds a process like a new one.

This covers the working directory, environment variables, signal handlers, timers, the event loop and the global random
generators. Imported modules and their variables stay, as in Ray.

Reading the state after each task would cost more than a small task. So the functions that change the state are replaced
by functions that also set a flag. Random generators and the event loop have no such functions, but are cheap to check.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

_WATCHED = (
    (os, ("chdir", "fchdir", "putenv", "unsetenv")),  # `os.environ` calls the last two
    (signal, ("signal", "alarm", "setitimer")),
)


after_task: list[Callable[[], object]] = []
"""Functions that are called once, after the result of the current task is packed."""


class ProcessState:
    """The state of this process before its first task. Create it in the main thread."""

    def __init__(self) -> None:
        self._folder = _working_directory()
        self._variables = dict(os.environ)
        self._handlers = {number: signal.getsignal(number) for number in signal.valid_signals()}
        self._changed = False
        for module, names in _WATCHED:
            for name in names:
                setattr(module, name, self._watched(module, getattr(module, name)))
        self._gauss: object = self
        """The next value of `random.gauss` after the last seed. Only `seed`, `setstate` and `gauss` replace it."""
        self._numpy_key: Any = None
        """The view of the state of NumPy's global generator: see `_numpy_state`."""
        self._numpy_word = 0
        self._torch_seed: int | None = None

    def _watched(self, module: ModuleType, function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def watched(*args: Any, **kwargs: Any) -> Any:
            self._changed = True
            return function(*args, **kwargs)

        watched.__module__ = module.__name__  # pickle looks the function up there
        return watched

    def restore(self) -> None:
        while after_task:
            after_task.pop()()
        if self._changed:
            for name in os.environ.keys() - self._variables.keys():
                del os.environ[name]
            for name, value in self._variables.items():
                if os.environ.get(name) != value:
                    os.environ[name] = value
            signal.setitimer(signal.ITIMER_REAL, 0)
            for number, handler in self._handlers.items():
                if signal.getsignal(number) != handler:
                    signal.signal(number, handler)
            if _working_directory() != self._folder:
                with contextlib.suppress(OSError):  # the folder was deleted
                    os.chdir(self._folder)
            self._changed = False
        modules = sys.modules
        if "random" in modules and modules["random"]._inst.gauss_next is not self._gauss:
            self._seed_random(modules["random"])
        if "numpy.random" in modules:
            self._check_numpy(modules["numpy.random"])
        if "torch" in modules:
            self._check_torch(modules["torch"])
        if "asyncio" in modules:
            _reset_event_loop(modules["asyncio"])

    # A new seed costs much more than a check. So each check uses a part of the state that a seed always replaces. This
    # part may also change when a task only draws numbers. Then the new seed does no harm.

    def _seed_random(self, random: Any) -> None:
        random.seed()
        random._inst.gauss_next = self._gauss = random.gauss(0.0, 1.0)

    def _check_numpy(self, numpy_random: Any) -> None:
        if self._numpy_key is None:
            self._numpy_key = _numpy_state(numpy_random)
        elif self._numpy_key[1] == self._numpy_word:
            return
        numpy_random.seed()
        self._numpy_word = self._numpy_key[1]

    def _check_torch(self, torch: Any) -> None:
        generator = getattr(torch, "default_generator", None)  # None while another thread imports PyTorch
        if generator is not None and generator.initial_seed() != self._torch_seed:
            self._torch_seed = torch.seed()


def _working_directory() -> str:
    try:
        return os.getcwd()
    except OSError:
        return ""  # the folder was deleted


def _numpy_state(numpy_random: Any) -> Any:
    """Return the words of the state of NumPy's global generator, without copying them.

    The state of MT19937 begins with an array of 624 numbers of 32 bits. A seed replaces all of them, and so does every
    624th number that is drawn. Different seeds often give the same first number, so compare the second word.
    """
    import ctypes

    address = numpy_random.mtrand._rand._bit_generator.ctypes.state_address
    return ctypes.cast(address, ctypes.POINTER(ctypes.c_uint64))


def _reset_event_loop(asyncio: Any) -> None:
    """Forget a closed event loop. After `asyncio.run`, `asyncio.get_event_loop` would fail otherwise."""
    policy = asyncio.events._event_loop_policy
    if policy is None:
        return
    state = getattr(policy, "_local", None)
    if state is None or not getattr(state, "_set_called", False):
        return
    loop = getattr(state, "_loop", None)
    if loop is None or loop.is_closed():
        asyncio.events._event_loop_policy = None  # `set_event_loop_policy` warns since Python 3.14
