"""Follows a call into modules, custom autograd functions and checkpoints."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from torch import Tensor

from seqsync.torch import _compat
from seqsync.torch._sharded import foreign
from seqsync.torch._sharded.tensor import (
    full_tensor,
    is_split,
)
from seqsync.torch._transport import group


def data(x: Tensor) -> Tensor:
    result: Tensor = _DATA.__get__(x)
    return result


def _set_data(x: Tensor, value: Tensor) -> None:
    _DATA.__set__(x, full_tensor(value).detach().clone() if is_split(value) else full_tensor(value))


@contextlib.contextmanager
def watching_plain_tensors() -> Iterator[None]:
    """Plain tensors consult no `__torch_function__`, so some of their methods are replaced.

    `plain.data = sharded` would leave `plain` without memory, and a hook on a tensor that comes
    from parameters would see the gradient of this rank's tokens only.
    """
    if "data" in vars(Tensor):
        yield
        return
    tensor_class: Any = Tensor
    tensor_class.data = _CATCHING
    tensor_class.register_hook = register_hook
    tensor_class.retain_grad = retain_grad
    try:
        yield
    finally:
        tensor_class.register_hook = group.register_hook
        del tensor_class.data, tensor_class.retain_grad


@_compat.uncompiled
def register_hook(x: Tensor, hook: Callable[..., Any]) -> Any:
    foreign.before_hook(x)
    return group.register_hook(x, hook)


@_compat.uncompiled
def retain_grad(x: Tensor) -> None:
    foreign.before_hook(x)
    _RETAIN_GRAD(x)


# PyTorch passes these to `__torch_function__` in place of its own, so they need the same rules.
register_hook.__module__ = retain_grad.__module__ = "torch"
_RETAIN_GRAD = Tensor.retain_grad
_DATA: Any = Tensor.data
_CATCHING = property(data, _set_data)
