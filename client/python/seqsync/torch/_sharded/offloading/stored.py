"""The tensor that an unknown custom function gets in place of a split one.

    on_host = x.to("cpu")  # copies only the shard
    x.abs().max()          # gathers `x` for good, and returns a plain tensor

A `Sharded` will not do there: autograd runs on its shard, so it only imitates `.grad` and its
aliases. This class intercepts operators below autograd. To autograd it is the whole tensor, and so
are its gradients, which have this class too. They have the values of one process.
"""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Callable, Sequence
from typing import Any, SupportsIndex

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError, warn
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall, trusted
from seqsync.torch._sharded.interop.checkpoints import Spec
from seqsync.torch._sharded.operators import each_tensor
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import Sharded, current, full_tensor, to_local
from seqsync.torch._transport.memory import checksums

_ALIASES = "detach", "alias"
_COPIES = "_to_copy", "clone", "_pin_memory", "empty_like"
_COMPOSITES = "to", "contiguous", "pin_memory"  # only inference mode lets them get this far
_QUERIES = "is_pinned", "record_stream"


@dataclasses.dataclass
class Owner:
    """One call of a custom function."""

    name: str
    call: SplitCall
    thread: int = dataclasses.field(default_factory=threading.get_ident)

    @property
    def remedy(self) -> str:
        return (
            f"if {self.name} only stores its inputs and calls its first argument, declare that "
            f'with seqsync.torch.register_rule({self.name}, "checkpoint")'
        )

    def refuse(self, action: str) -> UnsupportedError:
        return UnsupportedError(
            f"{self.name} {action}, but this rank has only a shard of it; {self.remedy}, and "
            'otherwise give it a pattern, in which "*" keeps an axis whole'
        )


@dataclasses.dataclass
class Memory:
    """What a tensor shares with its aliases: a shard, or after a gather the whole tensor."""

    owner: Owner
    spec: Spec
    local: Tensor
    scale: int = 1  # of `local` over its true values; see `_Unwrap`
    whole: Tensor | None = None
    values: object = dataclasses.field(default_factory=object)  # is shared by exact copies
    is_copy: bool = False  # that the function has made, so no other tensor has `local`
    is_watched: bool = False  # for writes, as the memory of an input is
    checksum: object = None  # of `whole` when it was gathered, if it is watched

    def shard(self) -> Tensor:
        return self.local if self.scale == 1 else self.local / self.scale

    def is_written(self) -> bool:
        """Whether the function has changed the gathered tensor, even through a pointer."""
        return self.whole is not None and _checksums([self.whole]) != self.checksum

    @compat.unrecorded
    def gather(self, x: Stored, operator: str) -> Tensor:
        """Returns the plain tensor that stands for `x` from now on. Collective."""
        if self.whole is None:
            self._announce(operator)
            with trusted(), torch.no_grad():
                values = full_tensor(self.spec.wrap(self.shard()))
                self.whole = values.new_empty_strided(x.shape, x.stride()).copy_(values)
            self.local = self.whole.new_empty(0)
            self.checksum = _checksums([self.whole]) if self.is_watched else None
        return self.whole

    def _announce(self, operator: str) -> None:
        owner = self.owner
        if threading.get_ident() != owner.thread and not compat.in_backward():
            error = owner.refuse("reads a tensor in another thread")
            owner.call.abort(error)  # or the thread might swallow it
            raise error
        owner.call.operator = owner.name
        if owner.call.group.size == 1:
            return
        warn(
            f"{owner.name} uses {operator} on a sharded tensor, so every rank gathers all of it; "
            + owner.remedy
        )


_checksums = compat.unrecorded(checksums)


def _on_whole(name: str) -> Callable[..., Any]:
    """Returns a method of `Tensor` that reaches the memory without an operator."""

    def method(x: Stored, *args: object, **kwargs: object) -> Any:
        whole = x.memory.gather(x, name).detach().requires_grad_(x.requires_grad)
        return getattr(whole, name)(*args, **kwargs)

    return method


def _set_data(x: Stored, value: Tensor) -> None:
    raise x.memory.owner.refuse("assigns to the .data of a tensor")


class Stored(Tensor):
    """Has the shape of the whole tensor. Copying it keeps the shard, and any other use gathers."""

    memory: Memory

    __torch_function__ = compat.no_torch_function

    @staticmethod
    def of(memory: Memory, shape: Sequence[int], strides: Sequence[int]) -> Stored:
        local = memory.local
        x: Stored = compat.make_wrapper_subclass(
            Stored, shape, strides=strides, dtype=local.dtype, device=local.device
        )
        compat.forbid_storage(x, str(memory.owner.refuse("passes a tensor to an extension")))
        x.memory = memory
        return x

    @classmethod
    @compat.uncompiled
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: object, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        name = func.overloadpacket.__name__
        if func.namespace == "aten" and args and is_shard(args[0]):
            result = _on_shard(name, func, args, kwargs)
            if result is not NotImplemented:
                return result
        whole_args, whole_kwargs = each_tensor((args, kwargs), lambda x: _whole(x, name))
        if torch.Tag.inplace_view in func.tags and type(args[0]) is Stored and name != "detach_":
            raise args[0].memory.owner.refuse(f"changes the shape of a tensor with {name}")
        return func(*whole_args, **whole_kwargs)

    data = property(Tensor.data.__get__, _set_data)  # type: ignore[attr-defined]
    data_ptr = _on_whole("data_ptr")
    untyped_storage = _on_whole("untyped_storage")
    numpy = _on_whole("numpy")
    tolist = _on_whole("tolist")
    __dlpack__ = _on_whole("__dlpack__")
    __deepcopy__ = _on_whole("__deepcopy__")

    def __repr__(self) -> str:  # type: ignore[override]
        return repr(self.memory.gather(self, "print"))

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        whole = self.memory.gather(self, "pickle").detach()
        return whole.requires_grad_(self.requires_grad).__reduce_ex__(protocol)


def is_shard(x: Any) -> bool:
    """Whether `x` is a `Stored` that has not been gathered."""
    return type(x) is Stored and x.memory.whole is None


def _whole(x: Tensor, operator: str) -> Tensor:
    return x.memory.gather(x, operator) if type(x) is Stored else x


def _on_shard(name: str, func: Any, args: Any, kwargs: dict[str, Any]) -> object:
    """Runs an operator that only moves `args[0]`, or returns `NotImplemented`."""
    x, *rest = args
    memory = x.memory
    if name in _ALIASES:
        return Stored.of(memory, x.shape, x.stride())
    if name in _QUERIES:
        return func(memory.local, *rest, **kwargs)
    if name in _COMPOSITES:
        return func.decompose(*args, **kwargs)
    if name == "copy_":
        return _copy(x, *rest, **kwargs)

    memory_format = kwargs.get("memory_format") or torch.preserve_format
    if name == "new_empty_strided" and tuple(rest[0]) == x.shape:  # as autograd makes `.grad`
        strides = rest[1]
        local = memory.local.new_empty(memory.local.shape, **kwargs)
    elif name in _COPIES and memory_format in (torch.preserve_format, torch.contiguous_format):
        strides = x.stride() if memory_format == torch.preserve_format else geometry.dense(x.shape)
        local = func(memory.shard(), *rest, **kwargs)
    else:
        return NotImplemented
    copy = Memory(memory.owner, memory.spec, local, is_copy=True)
    if "empty" not in name and local.dtype == x.dtype:
        copy.values = memory.values
    return Stored.of(copy, x.shape, strides)


def _copy(target: Stored, source: Any, non_blocking: bool = False) -> object:
    if not target.memory.is_copy or not is_shard(source) or source.shape != target.shape:
        return NotImplemented
    if not _has_layout(source, target.memory.spec):
        return NotImplemented
    is_exact = source.dtype == target.dtype  # a conversion must round the true values
    values = source.memory.local if is_exact else source.memory.shard()
    target.memory.local.copy_(values, non_blocking)
    target.memory.scale = source.memory.scale if is_exact else 1
    target.memory.values = source.memory.values if is_exact else object()
    return target


def _has_layout(x: Stored, spec: Spec) -> bool:
    return (x.memory.spec.axes, x.memory.spec.placement) == (spec.axes, spec.placement)


def wrap(owner: Owner, x: Sharded, spec: Spec) -> Stored:
    """Returns the split `x` as its function sees it. The gradient flows back into its shard."""
    strides = geometry.compact(x.shape, x.stride()) or geometry.dense(x.shape)
    stored: Stored = _wrap(current(x).local, owner, spec, x.shape, strides)
    return stored


def unwrap(x: Tensor) -> Tensor:
    """Undoes `wrap`. A tensor that has been gathered becomes a plain one, and others pass."""
    if type(x) is not Stored:
        return x
    if not is_shard(x):
        return x.view_as(x)
    spec = x.memory.spec
    is_dense = x.stride() == geometry.dense(x.shape)
    return spec._replace(strides=None if is_dense else x.stride()).wrap(_unwrap(x))


class _Wrap(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, local: Tensor, owner: Owner, spec: Spec, shape: torch.Size, strides: Sequence[int]
    ) -> Stored:
        ctx.spec = spec
        ctx.set_materialize_grads(False)
        return Stored.of(Memory(owner, spec, local.detach()), shape, strides)

    @staticmethod
    def backward(ctx: Any, grad: Any) -> tuple[Tensor | None, ...]:
        return None if grad is None else _local_gradient(grad, ctx.spec), None, None, None, None


def _local_gradient(grad: Any, spec: Spec) -> Tensor:
    """Returns the gradient of a shard, which is world_size times its part of the true `grad`."""
    size = spec.call.group.size
    if is_shard(grad) and not grad.requires_grad and _has_layout(grad, spec):
        memory: Memory = grad.memory
        return memory.local if memory.scale == size else memory.shard() * size
    spec.call.enter_backward()
    with trusted():
        local: Tensor = to_local(unwrap(grad), spec.axes, spec.placement)
    return local * size


class _Unwrap(torch.autograd.Function):
    """The gradient keeps its factor of world_size. Most functions only pass it on to `_Wrap`."""

    @staticmethod
    def forward(ctx: Any, x: Stored) -> Tensor:
        ctx.state = x.memory.owner, x.memory.spec, x.shape, x.stride()
        ctx.set_materialize_grads(False)
        return x.memory.shard().detach()

    @staticmethod
    def backward(ctx: Any, grad: Any) -> Stored | None:
        if grad is None:
            return None
        owner, spec, shape, strides = ctx.state
        size = spec.call.group.size
        if grad.requires_grad:  # for a second derivative
            result: Stored = _wrap(grad / size, owner, spec, shape, strides)
            return result
        return Stored.of(Memory(owner, spec, grad, size), shape, strides)


_wrap = compat.raw_apply(_Wrap)
_unwrap = compat.raw_apply(_Unwrap)
