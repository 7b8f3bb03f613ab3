"""The NVIDIA GPUs of this machine, from NVML. Unlike CUDA, NVML uses no memory of a GPU and allows later forks."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from typing import Any

CUDA_VARIABLE = "CUDA_VISIBLE_DEVICES"
ROCR_VARIABLE = "ROCR_VISIBLE_DEVICES"
DEVICE_VARIABLES = CUDA_VARIABLE, ROCR_VARIABLE, "HIP_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL"


@contextlib.contextmanager
def nvml() -> Iterator[Any]:
    """Yield the initialized module `pynvml`, or None if this machine has no working driver."""
    if not _has_driver_library():
        yield None
        return
    import pynvml

    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError:  # login nodes often have the library, but no GPU
        yield None
        return
    try:
        yield pynvml
    finally:
        pynvml.nvmlShutdown()


def _has_driver_library() -> bool:
    """Return whether NVIDIA's library can be loaded. Without it, `init` skips the slow import of `pynvml`."""
    import ctypes

    try:
        ctypes.CDLL("libnvidia-ml.so.1")
    except OSError:
        return False
    return True


def count_gpus() -> int:
    """Return the number of GPUs that this process may use."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is not None:
        return len([device for device in visible.split(",") if device.strip() not in ("", "-1")])
    with nvml() as library:
        if library is None:
            return 0
        return int(library.nvmlDeviceGetCount())


def gpu_type() -> str:
    """Return the type of the GPUs for the option `accelerator_type`, such as "A100", or "" if it is unknown."""
    with nvml() as library:
        if library is None:
            return ""
        for index in range(library.nvmlDeviceGetCount()):
            with contextlib.suppress(library.NVMLError):  # this GPU has failed, or belongs to another job
                name = library.nvmlDeviceGetName(library.nvmlDeviceGetHandleByIndex(index))
                # For example "NVIDIA A100-SXM4-40GB". The old package pynvml may shadow ours, and returns bytes.
                if model := re.search(r"\b([A-Z]+[0-9]+[A-Z]*)\b", os.fsdecode(name)):
                    return model[1]
    return ""
