"""A whole tensor that is gathered from its shards on first use."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from seqsync.errors import Error
from seqsync.torch import _compat
from seqsync.torch._compat import tree_map_only

_PROPERTIES = (
    "shape ndim dtype device layout requires_grad grad_fn is_leaf is_cpu is_cuda is_meta "
    "is_sparse is_nested is_quantized itemsize nbytes output_nr"
).split() + list(_compat.METADATA_PROPERTIES)
_METHODS = "size dim numel element_size is_floating_point is_complex __len__ register_hook"
_METADATA = {getattr(Tensor, name).__get__ for name in _PROPERTIES} | {
    getattr(Tensor, name) for name in _METHODS.split()
}


class Lazy(Tensor):
    """Has the shape of the whole tensor. Every use of its values gathers them, once, on all ranks.

    Autograd sees shard -> Lazy -> gathered tensor, so a gradient also arrives through code that
    bypasses `__torch_function__`, such as a custom autograd function.
    """

    _compute: Callable[[], Tensor] | None
    _data: Tensor | None
    _whole: Tensor | None

    @staticmethod
    def of(shard: Tensor, shape: tuple[int, ...], gather: Callable[[Tensor], Tensor]) -> Tensor:
        lazy: Tensor = _Defer.apply(shard, shape, gather)
        return lazy

    def _gathered(self) -> Tensor:
        if self._data is None:
            assert self._compute
            try:
                self._data, self._compute = self._compute(), None
            except Error as error:
                hint = "logits are gathered at their first use, which all ranks must make"
                raise type(error)(f"{error}; {hint}", error.code) from None
        return self._data

    def _plain(self) -> Tensor:
        if self._whole is None:
            with torch.inference_mode(False), torch.enable_grad():
                self._whole = _Resolve.apply(self)
        return self._whole

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in _METADATA:
            with _compat.without_subclasses():
                return func(*args, **(kwargs or {}))
        args, kwargs = tree_map_only(Lazy, Lazy._plain, (args, kwargs or {}))
        return func(*args, **kwargs)

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        args, kwargs = tree_map_only(Lazy, Lazy._gathered, (args, kwargs or {}))
        return func(*args, **kwargs)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._plain().__reduce_ex__(protocol)

    def __dlpack__(self, *args: Any, **kwargs: Any) -> Any:
        return self._plain().__dlpack__(*args, **kwargs)


class _Defer(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, shard: Tensor, shape: tuple[int, ...], gather: Callable[[Tensor], Tensor]
    ) -> Tensor:
        leaf = shard.detach()
        graph: list[Any] = []  # from `leaf` to the gathered values, once they exist

        def compute() -> Tensor:
            if not tracked:
                return gather(leaf).view(shape)
            with torch.inference_mode(False), torch.enable_grad():
                whole = gather(leaf.requires_grad_()).view(shape)
                graph.extend((_Hollow.apply(whole), torch.autograd.graph.get_gradient_edge(leaf)))
            return whole.detach()

        tracked = shard.requires_grad
        lazy = _compat.make_wrapper_subclass(Lazy, shape, dtype=shard.dtype, device=shard.device)
        lazy._compute, lazy._data, lazy._whole = compute, None, None
        ctx.graph = graph
        return lazy

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, None, None]:
        if not ctx.graph:  # a function received the tensor and never read it
            return None, None, None
        whole, leaf = ctx.graph
        return torch.autograd.grad([whole], [leaf], grads, retain_graph=True)[0], None, None


class _Hollow(torch.autograd.Function):
    """A tensor's place in the graph, without its memory. PyTorch 2.4 cannot start from an edge."""

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        return x.new_zeros(()).expand(x.shape)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Tensor:
        return grads[0]


class _Resolve(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, lazy: Lazy) -> Tensor:
        return lazy._gathered().detach()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Tensor:
        return grads[0]
