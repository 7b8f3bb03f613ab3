"""PyTorch: readers share the data of tensors, and tensors keep their gradients."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from rustray.integrations import Reducer, Settings, SettingsAccess

if TYPE_CHECKING:
    import numpy as np


def find_reducer(kind: type) -> Reducer | None:
    return _reduce_with_gradient if kind in (torch.Tensor, torch.nn.Parameter) else None


def _reduce_with_gradient(tensor: Any) -> Any:
    """Reduce a tensor or parameter of PyTorch with its `grad`, which PyTorch's own pickle methods leave out."""
    is_tensor = type(tensor).__name__ == "Tensor"
    reduced = _reduce_tensor(tensor) if is_tensor else tensor.__reduce_ex__(5)
    if not tensor.is_leaf or tensor.grad is None:
        return reduced
    return _with_gradient, (*reduced[:2], tensor.grad)


def _with_gradient(make: Any, arguments: tuple[Any, ...], gradient: Any) -> Any:
    tensor = make(*arguments)
    tensor.grad = gradient
    return tensor


def _reduce_tensor(tensor: Any) -> Any:
    plain = (
        tensor.device.type == "cpu"
        and tensor.layout is torch.strided
        and tensor.is_leaf
        and not (tensor.__dict__ or tensor.is_quantized or tensor.is_conj() or tensor.is_neg())
    )
    if not plain:
        return tensor.__reduce_ex__(5)
    values = tensor.detach()
    if tensor.dtype is torch.bfloat16:  # NumPy does not have it
        return _tensor, (values.view(torch.int16).numpy(), True, tensor.requires_grad)
    try:
        return _tensor, (values.numpy(), False, tensor.requires_grad)
    except TypeError:  # NumPy does not have this type either
        return tensor.__reduce_ex__(5)


def _tensor(array: np.ndarray, is_bfloat16: bool, requires_grad: bool) -> Any:
    tensor = torch.from_numpy(array)
    if is_bfloat16:
        tensor = tensor.view(torch.bfloat16)
    return tensor.requires_grad_(requires_grad)


def _read_settings() -> Settings:
    # Send the name, because a worker would import PyTorch to load the dtype itself.
    name = str(torch.get_default_dtype()).removeprefix("torch.")
    return {} if name == "float32" else {"dtype": name}


def _apply_settings(settings: Settings) -> None:
    torch.set_default_dtype(getattr(torch, settings.get("dtype", "float32")))


SETTINGS = SettingsAccess(_read_settings, _apply_settings)
