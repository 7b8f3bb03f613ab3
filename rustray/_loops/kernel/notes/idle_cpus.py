"""Advises the user if a long plain loop leaves CPUs idle: it has few inputs, or one of them takes much longer."""

from __future__ import annotations

import functools
from collections.abc import Callable

from rustray._base.errors import RustRayError
from rustray._base.model.options import TaskOptions
from rustray._base.model.runs import RunUsage
from rustray._base.text import counted
from rustray._loops.compiler.names import BetterName
from rustray._maps.records import Advice
from rustray._maps.state import MapState

LONG_ITERATION_S = 5.0
IDLE_S = 10.0
GAIN = 1.5
"""A new first line is advised only if the measurements predict this many times the speed."""


class IdleCpus:
    """Watches one run for idle CPUs. `count_cpus` asks the head, so it is called once, and only for a long loop."""

    def __init__(
        self,
        state: MapState,
        options: TaskOptions,
        count_cpus: Callable[[], float],
        inner_name: Callable[[], BetterName | None],
    ) -> None:
        self._state = state
        self._count_cpus = functools.cache(count_cpus)
        self._inner_name = functools.cache(inner_name)
        self._reserved = max(1.0, options.num_cpus or 0.0)
        self._has_share = options._sets_threads
        has_other_limit = options.num_gpus or options.max_concurrency
        self._is_due = self._may_name = not has_other_limit
        self._idle_since: float | None = None

    def check(self) -> None:
        state = self._state
        if state.total is None:
            return
        try:
            if self._is_due:
                self._check_inputs(state.total)
            if self._may_name and state.report.running and state.elapsed_s > LONG_ITERATION_S:
                self._check_name(state.total)
        except RustRayError:  # the loss of the head must not end the loop
            self._is_due = self._may_name = False

    def _check_name(self, total: int) -> None:
        state = self._state
        left = total - state.done - len(state.errors)
        cpus = self._count_cpus()
        usage = state.report.usage or RunUsage()
        # Until an iteration has ended, nothing shows that it uses more than one CPU of its share.
        each = self._cpus_of_iteration() if usage.reserved_seconds or not self._has_share else 1
        if 2 * left * each > cpus:
            return
        if self._idle_since is None:
            self._idle_since = 0.0 if 2 * total * each <= cpus else state.elapsed_s
        if state.elapsed_s - self._idle_since < IDLE_S or not (better := self._inner_name()):
            return
        # The tail of a good loop has idle CPUs too. But an inner loop could not have done its work much sooner.
        work_s = each * (usage.work_s + left * max(element.seconds for element in state.report.running))
        if GAIN * work_s / min(cpus, each * (better.inputs or cpus)) <= state.elapsed_s:
            self._may_name = False
            state.note(
                Advice(f"The loop has had only {counted(left, 'input')} for {cpus:g} CPUs. {better.advice}")
            )

    def _check_inputs(self, total: int) -> None:
        state = self._state
        seconds = list(state.recent_s)
        if not self._has_share:  # only an ended iteration shows how much of its share it uses
            seconds += (element.seconds for element in state.report.running)
        if max(seconds, default=0.0) <= LONG_ITERATION_S:
            return
        self._is_due = False
        cpus = self._count_cpus()
        if 2 * total * self._cpus_of_iteration() > cpus or self._inner_name():
            return
        sentences = [
            f"The loop has {counted(total, 'input')} for {cpus:g} CPUs, and leaves at least half of them unused.",
            "If you can, divide the work into more inputs.",
        ]
        if not self._has_share:
            sentences.append("If its libraries use threads, give each iteration more CPUs with --num-cpus.")
        state.note(Advice(" ".join(sentences)))

    def _cpus_of_iteration(self) -> float:
        usage = self._state.report.usage
        if self._has_share and usage is not None and usage.reserved_seconds:
            return max(1, round(self._reserved * usage.cpu_seconds / usage.reserved_seconds))
        return self._reserved
