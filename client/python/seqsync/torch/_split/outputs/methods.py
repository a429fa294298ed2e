"""Has what lazy outputs and deferred logits share, as tensors that have no memory yet."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar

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


T = TypeVar("T", bound="WithoutMemory")


class WithoutMemory(Uncomputed):
    """Works below autograd, so that its graph, hooks and views are those of a plain tensor."""

    geometry: Tensor  # a meta tensor with the same shape, strides, offset and type
    no_memory: str  # the error for native code that takes its memory

    @classmethod
    def like(cls: type[T], geometry: Tensor, device: torch.device) -> T:
        x: T = compat.make_wrapper_subclass(
            cls,
            geometry.shape,
            strides=geometry.stride(),
            storage_offset=geometry.storage_offset(),
            dtype=geometry.dtype,
            device=device,
        )
        compat.forbid_storage(x, cls.no_memory)
        x.geometry = geometry
        return x

    def stored(self, reader: str) -> Tensor:
        """Returns the values without autograd. The first call gives all views their memory.

        `reader` names the use that needs them, for a warning.
        """
        raise NotImplementedError

    def become(self, value: Tensor) -> None:
        """Takes the memory and the shape of `value`, and keeps its place in autograd's graph."""
        raise NotImplementedError

    def computed(self, reader: str = "a use as a plain tensor") -> Tensor:
        """Returns a view that is a plain tensor, and has a gradient in any mode."""
        self.stored(reader)
        with torch.inference_mode(self.is_inference()), torch.enable_grad():
            view: Tensor = torch.ops.aten.alias(self)
        return view

    def for_method(self, name: str) -> Tensor:
        """Returns the plain tensor on which a method in `READ_MEMORY` runs."""
        plain = self.computed(name)
        # Only a leaf can be copied.
        return plain.detach().requires_grad_(self.requires_grad) if self.is_leaf else plain

    @classmethod
    def follow_writes(cls, operator: Any, given: tuple[Any, Any], used: tuple[Any, Any]) -> None:
        """Follows an operator such as `squeeze_`, which has `used` the values of its arguments."""
        targets, values = (compat.written_arguments(operator, *each) for each in (given, used))
        for x, value in zip(targets, values, strict=True):
            if isinstance(x, cls) and not value.is_set_to(x.stored("a write")):
                x.become(value)


def view_like(values: Tensor, geometry: Tensor) -> Tensor:
    return values.as_strided(geometry.shape, geometry.stride(), geometry.storage_offset())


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
