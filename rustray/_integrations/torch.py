"""PyTorch: readers share the data of tensors, tensors keep their gradients, and optimizers their hooks."""

from __future__ import annotations

import copyreg
from collections.abc import Callable
from typing import TYPE_CHECKING, NoReturn

import torch

from rustray._base.errors import UnsupportedError
from rustray._integrations import SMALL_BYTES, Reduced, Reducer, set_attributes, torch_gpu
from rustray.stable import stable_name

if TYPE_CHECKING:
    import numpy as np


def find_reducer(kind: type) -> Reducer | None:
    if kind in (torch.Tensor, torch.nn.Parameter):
        return _reduce_with_gradient
    # Most optimizers have their own `__setstate__`, which accepts further attributes.
    if issubclass(kind, torch.optim.Optimizer) and _has_usual_state(kind):
        return _reduce_optimizer
    return None


def _has_usual_state(kind: type) -> bool:
    methods = "__reduce_ex__", "__reduce__", "__getstate__"
    return all(getattr(kind, name) is getattr(torch.optim.Optimizer, name) for name in methods)


def _reduce_optimizer(optimizer: torch.optim.Optimizer) -> Reduced:
    """Reduce an optimizer with all its attributes. PyTorch keeps only three, which breaks `LBFGS` and drops hooks."""
    state = vars(optimizer).copy()
    # A scheduler wraps `step` only to warn about the order of calls. The weak reference in it cannot be pickled.
    if hasattr(state.get("step"), "_wrapped_by_lr_sched"):
        del state["step"]
    return copyreg.__newobj__, (type(optimizer),), state  # type: ignore[attr-defined]


def _reduce_with_gradient(tensor: torch.Tensor) -> Reduced:
    """Reduce a tensor or parameter of PyTorch with its `grad`, which PyTorch's own pickle methods leave out."""
    if not tensor.is_leaf:
        return _without_graph, (tensor.detach(),), vars(tensor) or None, None, None, set_attributes
    is_tensor = type(tensor).__name__ == "Tensor"
    reduced = _reduce_tensor(tensor) if is_tensor else tensor.__reduce_ex__(5)
    if tensor.grad is None:
        return reduced
    return _with_gradient, (*reduced[:2], tensor.grad), *reduced[2:]


@stable_name("tensor_without_graph")
def _without_graph(values: torch.Tensor) -> torch.Tensor:
    """PyTorch's own pickle gives a leaf, which would silently end each gradient that reaches it."""
    with torch.inference_mode(mode=False), torch.enable_grad():
        tensor = (values.clone() if values.is_inference() else values).requires_grad_().clone()
    assert tensor.grad_fn
    tensor.grad_fn.register_prehook(_refuse_gradient)
    return tensor


def _refuse_gradient(_gradients: object) -> NoReturn:
    raise UnsupportedError(
        "backward() has reached a tensor that was computed in another process, and has arrived without its graph. "
        "Call backward() where the tensor is computed, or remove %%remote. If it needs no gradient, use .detach()."
    )


@stable_name("tensor_with_gradient")
def _with_gradient(
    make: Callable[..., torch.Tensor], arguments: tuple[object, ...], gradient: torch.Tensor
) -> torch.Tensor:
    tensor = make(*arguments)
    tensor.grad = gradient
    return tensor


def _reduce_tensor(tensor: torch.Tensor) -> Reduced:
    plain = (
        tensor.layout is torch.strided
        and not (tensor.is_quantized or tensor.is_nested or tensor.is_conj() or tensor.is_neg())
        and not any(getattr(tensor, "names", ()))
        and not getattr(tensor, "_backward_hooks", None)  # PyTorch's own method warns that they are lost
    )
    if plain and tensor.is_cuda:
        return *torch_gpu.reduce_tensor(tensor), vars(tensor) or None, None, None, set_attributes
    if not (plain and tensor.is_cpu) or tensor.__dict__:
        return tensor.__reduce_ex__(5)
    # Send the axes in the order of the memory, so that layouts such as `channels_last` stay.
    axes = sorted(range(tensor.ndim), key=tensor.stride, reverse=True) if not tensor.is_contiguous() else None
    values = tensor.detach() if axes is None else tensor.detach().permute(axes)
    is_bfloat16 = tensor.dtype is torch.bfloat16  # NumPy does not have it
    try:
        array = _as_array(values.view(torch.int16) if is_bfloat16 else values)
    except ImportError, BufferError, RuntimeError, TypeError:  # NumPy is missing, or has no such type
        return tensor.__reduce_ex__(5)
    return _tensor, (array, axes, is_bfloat16, tensor.requires_grad)


def _as_array(values: torch.Tensor) -> object:
    """Return an array with the same memory. After `values.numpy()`, the sender could no longer resize its tensor."""
    import numpy as np

    array = np.from_dlpack(values)
    return array if array.flags.writeable else values.numpy()  # old versions of NumPy make it read-only


@stable_name("tensor")
def _tensor(
    array: np.ndarray, axes: list[int] | None, is_bfloat16: bool, requires_grad: bool
) -> torch.Tensor:
    tensor = torch.from_numpy(array)
    if array.nbytes <= SMALL_BYTES:
        tensor = tensor.clone()  # only a tensor with its own memory can grow, as `out=` needs
    if is_bfloat16:
        tensor = tensor.view(torch.bfloat16)
    if axes is not None:
        tensor = tensor.permute([axes.index(axis) for axis in range(len(axes))])
    return tensor.detach().requires_grad_(requires_grad)
