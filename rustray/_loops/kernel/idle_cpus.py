"""Advises the user if a long plain loop has too few inputs for the cluster."""

from __future__ import annotations

from collections.abc import Callable

from rustray._base.errors import RustRayError
from rustray._base.model.options import TaskOptions
from rustray._base.text import counted
from rustray._maps.records import Advice
from rustray._maps.state import MapState

LONG_ITERATION_S = 5.0
JOIN_LOOPS = "To get more inputs, join it with its inner loop through itertools.product."
DIVIDE_WORK = "If you can, divide the work into more inputs."
RESERVE_MORE = "If its libraries use threads, give each iteration more CPUs with --num-cpus."


class IdleCpus:
    """The check of one run. `count_cpus` asks the head, so it is called only once, and only for a long loop."""

    def __init__(
        self, state: MapState, options: TaskOptions, count_cpus: Callable[[], float], *, has_inner_loop: bool
    ) -> None:
        self._state = state
        self._count_cpus = count_cpus
        self._has_inner_loop = has_inner_loop
        self._reserved = max(1.0, options.num_cpus or 0.0)
        self._has_share = options._sets_threads
        has_other_limit = options.num_gpus or options.max_concurrency
        self._is_due = not has_other_limit

    def check(self) -> None:
        state = self._state
        if not self._is_due or state.total is None:
            return
        seconds = list(state.recent_s)
        if not self._has_share:  # only an ended iteration shows how much of its share it uses
            seconds += (element.seconds for element in state.report.running)
        if max(seconds, default=0.0) <= LONG_ITERATION_S:
            return
        self._is_due = False
        try:
            cpus = self._count_cpus()
        except RustRayError:  # the loss of the head must not end the loop
            return
        if 2 * state.total * self._cpus_of_iteration() > cpus:
            return
        sentences = [
            f"The loop has {counted(state.total, 'input')} for {cpus:g} CPUs, and leaves at least half of them unused.",
            JOIN_LOOPS if self._has_inner_loop else DIVIDE_WORK,
        ]
        if not self._has_share:
            sentences.append(RESERVE_MORE)
        state.note(Advice(" ".join(sentences)))

    def _cpus_of_iteration(self) -> float:
        usage = self._state.report.usage
        if self._has_share and usage is not None and usage.reserved_seconds:
            return max(1, round(self._reserved * usage.cpu_seconds / usage.reserved_seconds))
        return self._reserved
