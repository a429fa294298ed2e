"""Handles the methods of a tensor that are no operators, for subclasses that have no memory."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from seqsync.torch._internals import compat
from seqsync.torch._sharded.tensor import Uncomputed

RUN_BACKWARD = Tensor.backward, torch.autograd.backward, torch.autograd.grad
# The methods and properties that reach a tensor's memory without an operator.
READ_MEMORY = """__repr__ __format__ __reduce_ex__ __deepcopy__ __array__ __dlpack__ tolist numpy
    __cuda_array_interface__ data_ptr const_data_ptr untyped_storage storage is_shared
    share_memory_ apply_ map_ as_subclass""".split()


def name_of(func: Any) -> str:
    """Returns the name of a function or a property. That of an assignment ends with "="."""
    name = getattr(func, "__name__", "")
    if name not in ("__get__", "__set__"):
        return name
    descriptor = getattr(func.__self__, "fget", func.__self__)
    return f"{descriptor.__name__}{'=' if name == '__set__' else ''}"


def run_backward(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Replaces such tensors among the arguments, since subclasses must work in the pass."""

    def edge(x: Uncomputed) -> object:
        x.observe(f"torch.autograd.{func.__name__}")
        if func is not torch.autograd.grad:
            x.retain_grad()
        with torch.enable_grad():
            return get_gradient_edge(x)

    if func is torch.autograd.grad:
        args = args[0], compat.tree_map_only(Uncomputed, edge, args[1]), *args[2:]
    elif kwargs.get("inputs") is not None:
        inputs = kwargs["inputs"]
        inputs = [inputs] if isinstance(inputs, Tensor) else inputs
        kwargs = kwargs | {"inputs": compat.tree_map_only(Uncomputed, edge, inputs)}
    args, kwargs = compat.tree_map_only(Uncomputed, lambda x: x.computed(), (args, kwargs))
    return func(*args, **kwargs)
