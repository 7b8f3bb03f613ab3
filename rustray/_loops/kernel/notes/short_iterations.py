"""Notices that the iterations of a loop are too short for the work of the kernel. The result is only for a note."""

from typing import NamedTuple

LONG_LOOP_S = 2.0
MANY_ITERATIONS = 1000
"""With fewer iterations, the costs come from the start or from large values, and blocks would not help."""
CALL_S = 5e-6
"""The time in which a worker begins and ends an iteration. A part of it is inside the code of the body."""
TOO_SHORT = (
    "The iterations are too short: sending them took longer than running them. Loop over blocks, as in "
    "`for start in range(0, len(xs), 1000):`, with an inner loop `for x in xs[start:start + 1000]:`."
)
SLOW_INPUTS_S = 5.0
SLOW_INPUTS = (
    "Most of the time goes to the `for` line, which reads its inputs in the notebook, and not in parallel. Loop over "
    "indexes or file names, as in `for i in range(len(frames)):`, and read `frames[i]` in the body."
)


def are_inputs_slow(*, reading_s: float, elapsed_s: float) -> bool:
    return reading_s >= SLOW_INPUTS_S and reading_s > elapsed_s / 2


class LoopTimes(NamedTuple):
    """Where the time of a finished loop has gone.

    `workers_s` is the time of all iterations, and includes the `recording_s` for their writes. `kernel_s` is the time
    that the kernel has needed to send and receive, without the user's code.
    """

    iterations: int
    elapsed_s: float
    workers_s: float
    recording_s: float
    kernel_s: float

    @property
    def are_too_short(self) -> bool:
        if self.elapsed_s <= LONG_LOOP_S or self.iterations < MANY_ITERATIONS:
            return False
        in_workers_s = self.recording_s + self.iterations * CALL_S
        return self.kernel_s + in_workers_s > self.workers_s - in_workers_s
