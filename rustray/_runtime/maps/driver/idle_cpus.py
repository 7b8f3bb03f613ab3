"""Advises the user if a long plain loop has too few inputs for the cluster."""

from __future__ import annotations

from collections.abc import Callable

from rustray._base.errors import RustRayError
from rustray._base.model.options import TaskOptions
from rustray._base.text import counted
from rustray._runtime.maps.records import Advice
from rustray._runtime.maps.state import MapState

LONG_ITERATION_S = 10.0


class IdleCpus:
    """The check of one run. `count_cpus` asks the head, so it is called only once, and only for a long loop."""

    def __init__(self, state: MapState, options: TaskOptions, count_cpus: Callable[[], float]) -> None:
        self._state = state
        self._count_cpus = count_cpus
        self._cpus_of_iteration = max(1.0, options.num_cpus or 0.0)
        has_other_limit = bool(options.num_gpus or options.max_concurrency)
        self._is_due = bool(state.layout.loop) and not has_other_limit

    def check(self) -> None:
        state = self._state
        if not self._is_due or state.total is None:
            return
        seconds = [*state.recent_s, *(element.seconds for element in state.report.running)]
        if max(seconds, default=0.0) < LONG_ITERATION_S:
            return
        self._is_due = False
        try:
            cpus = self._count_cpus()
        except RustRayError:  # the loss of the head must not end the loop
            return
        if 2 * state.total * self._cpus_of_iteration < cpus:
            state.note(
                Advice(
                    f"The loop has {counted(state.total, 'input')} for {cpus:g} CPUs. If its libraries use threads, "
                    "give each iteration more CPUs with --num-cpus. If it has an inner loop, join both loops with "
                    "itertools.product."
                )
            )
