"""Lets a fatal error of a GPU fail only the element that has caused it."""

from collections.abc import Callable
from typing import Any

from rustray._base.model.resources import GPU
from rustray._base.system import cuda, interrupts
from rustray._client.session import current
from rustray._integrations import gpu_memory
from rustray._maps.records import Outcome, Refusal
from rustray._worker.executor import Exit


def waiting_for_gpu(call: Callable[[Any], object], *, is_first: bool) -> Callable[[Any], object]:
    """A GPU reports its errors late. Without a wait after each element, the next one would fail in its place.

    The first batch of a map in this worker may start CUDA.
    """
    if not (cuda.device_count() or (is_first and current().info.get("node_resources", {}).get(GPU))):
        return call

    @interrupts.interruptible
    def call_and_wait(item: object) -> object:
        value = call(item)
        if cuda.is_broken():
            raise RuntimeError(
                "The GPU has reported a fatal error, such as an index out of range, after the code had ended. To find "
                "the line, set the environment variable CUDA_LAUNCH_BLOCKING=1 before rustray.init()."
            )
        return value

    return call_and_wait


def end_gpu_batch(outcome: Outcome, *, keeps_tensors: bool) -> None:
    """After a fatal error, the variables on a GPU cannot be read, and so they all seem to have changed."""
    if (outcome.has_raised or outcome.errors) and cuda.is_broken():
        outcome.changed = ""
        if isinstance(outcome.remark, Refusal):
            if (
                len(outcome.values) > 1
            ):  # the earlier values are unchecked, so they run again as after a crash
                raise Exit("", 1)
            outcome.remark = ""
    elif keeps_tensors:
        gpu_memory.keep_received()
