"""PyTorch, JAX, CuPy and others: recognizes an array in the memory of a GPU. This file imports none of them."""

from __future__ import annotations

from typing import Any

_HOST_DEVICES = 1, 3, 11
"""The device types of DLPack for the CPU, and for the pinned host memory of CUDA and ROCm."""


def may_be_on_gpu(kind: type) -> bool:
    return hasattr(kind, "__dlpack_device__") or hasattr(kind, "__cuda_array_interface__")


def is_on_gpu(value: Any) -> bool:
    """Return whether the value itself is such an array. Its parts are not searched."""
    kind = type(value)
    if not hasattr(kind, "__dlpack_device__"):
        return hasattr(kind, "__cuda_array_interface__")
    try:
        return value.__dlpack_device__()[0] not in _HOST_DEVICES
    except BufferError, RuntimeError, TypeError, ValueError:  # DLPack does not support this array
        return False
