"""Lets the owner of a split call compute its logits alone, and only if its script reads them.

    output = model(input_ids=ids, labels=ids)  # the ranks gather the input of the head
    output.loss.backward()                     # no rank has computed the logits
    output.logits.argmax(-1)                   # now the owner does

Within the call, they are the deferred logits of `_sharded/head.py`. They cannot leave it as such,
since the gradient of a `Sharded` needs the other ranks, which run their own scripts by then.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync.torch import _compat
from seqsync.torch._sharded import head_blocks
from seqsync.torch._sharded.head import Head
from seqsync.torch._sharded.head_blocks import Transform
from seqsync.torch._sharded.tensor import Sharded, current, filled

Values = Callable[[], Tensor]

_NO_MEMORY = (
    'with per_rank_batches="separate", these logits have no memory that an extension could use; '
    "pass it logits.contiguous()"
)
_COPIES = "aten::clone", "aten::_to_copy"


def head_of(x: Tensor) -> Head | None:
    """Returns what computes `x`, if these are logits that the call has not needed. Collective."""
    if type(x) is not Sharded or current(x).head is None:
        return None
    if x.logits_trace and x.logits_trace.is_needed:  # the model waits for their gradient
        return None
    head: Head | None = filled(x).head
    return head


def compute(steps: Sequence[Transform], operands: Sequence[Tensor]) -> Tensor:
    """Returns the logits of a head, whose `operands` are its whole input and its weights."""
    return head_blocks.apply_steps(steps, head_blocks.linear(*operands))


def defer(steps: Sequence[Transform], operands: Sequence[Tensor]) -> Tensor:
    """Like `compute`, but the first operator that needs the values computes them."""
    values = functools.partial(compute, steps, [x.detach() for x in operands])
    logits: Tensor = _compat.raw_apply(_Attach)(head_blocks.stand_in(steps, operands), values)
    return logits


class _Memory:
    """The values of logits, which their views share."""

    def __init__(self, values: Values) -> None:
        self.compute: Values | None = values  # until the first read
        self._values: Tensor | None = None

    @_compat.unrecorded
    def read(self) -> Tensor:
        if self._values is None:
            assert self.compute
            with torch.inference_mode(False), torch.no_grad():
                self._values = self.compute()
            self.compute = None
        return self._values


def _on_plain_view(name: str) -> Any:
    """Returns the method `name` for `OwnLogits`. It needs a tensor with memory of its own."""

    @_compat.unrecorded
    def method(self: OwnLogits, *args: object, **kwargs: object) -> Any:
        self.memory.read()
        with torch.inference_mode(False), torch.enable_grad():
            plain = self.view_as(self)
        return getattr(plain, name)(*args, **kwargs)

    return method


class OwnLogits(Tensor):
    """An ordinary tensor to autograd. Below that, each operator gets the values in its place."""

    memory: _Memory

    @staticmethod
    def of(
        memory: _Memory,
        like: Tensor,
        dtype: torch.dtype | None = None,
        strides: Sequence[int] | None = None,
    ) -> OwnLogits:
        with torch.inference_mode(False):
            x: OwnLogits = _compat.make_wrapper_subclass(
                OwnLogits, like.shape, strides, dtype=dtype or like.dtype, device=like.device
            )
        _compat.forbid_storage(x, _NO_MEMORY)
        x.memory = memory
        return x

    @functools.cached_property
    @_compat.unrecorded
    def plain(self) -> Tensor:
        """The values. An operator such as `squeeze_` changes their shape for this view alone."""
        return self.memory.read().detach()

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: object, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        result = _without_values(func, args, kwargs)
        if result is not None:
            return result
        plain_args, plain_kwargs = _compat.tree_map_only(cls, lambda x: x.plain, (args, kwargs))
        result = func(*plain_args, **plain_kwargs)
        if torch.Tag.inplace_view in func.tags and type(x := args[0]) is cls:
            x.data = OwnLogits.of(x.memory, x.plain, strides=x.plain.stride())  # its new shape
        return result

    contiguous = _on_plain_view("contiguous")
    data_ptr = _on_plain_view("data_ptr")
    numpy = _on_plain_view("numpy")
    storage = _on_plain_view("storage")
    tolist = _on_plain_view("tolist")
    untyped_storage = _on_plain_view("untyped_storage")
    __deepcopy__ = _on_plain_view("__deepcopy__")
    __dlpack__ = _on_plain_view("__dlpack__")
    __reduce_ex__ = _on_plain_view("__reduce_ex__")
    __repr__ = _on_plain_view("__repr__")


def _without_values(func: Any, args: Any, kwargs: dict[str, Any]) -> OwnLogits | None:
    """Defers the views and copies that DDP and accelerate make of every output."""
    x = args[0] if args else None
    if type(x) is not OwnLogits or (source := x.memory.compute) is None:
        return None
    is_same_view = func.name() == "aten::view" and tuple(args[1]) == x.shape
    if is_same_view or func.name() == "aten::detach":
        return OwnLogits.of(x.memory, x)
    dtype = kwargs.get("dtype") or x.dtype
    if func.name() in _COPIES and kwargs.keys() <= {"dtype"}:
        return OwnLogits.of(_Memory(lambda: source().to(dtype)), x, dtype)
    return None


class _Attach(torch.autograd.Function):
    """Makes the logits, whose gradient goes to their `stand_in`."""

    @staticmethod
    def forward(ctx: Any, stand_in: Tensor, values: Values) -> Tensor:
        ctx.set_materialize_grads(False)
        return OwnLogits.of(_Memory(values), stand_in)

    @staticmethod
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, None]:
        return grad, None
