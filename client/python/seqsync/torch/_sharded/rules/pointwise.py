"""Operators that compute each element from the same element of their operands."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from seqsync.torch._sharded import geometry
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.operators import Op, Rule, query, rule
from seqsync.torch._sharded.rules.labels import run_on_shards
from seqsync.torch._sharded.tensor import (
    Sharded,
    defer,
    from_local,
    full_tensor,
    is_split,
    to_local,
)
from seqsync.torch._transport.memory import upload

# Those that lack the tag in some version of PyTorch, or have no ATen operator of their name.
_UNTAGGED = set(
    """float double half bfloat16 long int short bool byte char cfloat cdouble cpu cuda clone copy
    fill zero zeros_like ones_like empty_like full_like gelu silu relu relu6 leaky_relu elu selu
    celu mish softplus softsign hardtanh hardswish hardsigmoid hardshrink softshrink tanhshrink
    threshold logsigmoid log_sigmoid where masked_fill polar complex isfinite isclose and or xor
    invert truediv floordiv floor_divide mod div pos multiply divide subtract negative absolute clip
    square radd rsub rmul rdiv rtruediv rfloordiv rmod rpow rand ror rxor iadd isub imul idiv ipow
    itruediv ifloordiv imod iand ior ixor special_expit special_erf special_logit special_log1p
    special_expm1 special_xlogy resolve_conj nan_to_num""".split()
)
_MISTAGGED = "equal", "rrelu", "isin", "rrelu_with_noise", "native_dropout_backward"
_TO_NUMBERS = "__bool__", "__int__", "__float__", "__complex__"


def is_pointwise(name: str) -> bool:
    bare = name.strip("_")
    if bare == "rand" and name != "__rand__" or bare in _MISTAGGED or name in _TO_NUMBERS:
        return False
    packet = getattr(torch.ops.aten, bare, None)
    overloads = packet.overloads() if hasattr(packet, "overloads") else ()  # type: ignore[union-attr]
    tagged = any(torch.Tag.pointwise in getattr(packet, each).tags for each in overloads)
    return tagged or bare in _UNTAGGED


def pointwise(op: Op) -> Any:
    tensors = op.tensors()
    if op.name == "where" and len(op.args) + len(op.kwargs) == 1:
        return NotImplemented
    if type(first := tensors[0]) is Sharded and first.placement is not None:
        # Most calls have operands that are split alike, or that have no split axis.
        axes, placement, trailing = first.axes, first.placement, first.ndim - first.axes[-1]
        parts = []
        for x in tensors:
            if type(x) is not Sharded and x.ndim < trailing:
                parts.append(x)
            elif (
                is_split(x) and x.placement is placement and x.axes == axes and x.ndim == first.ndim
            ):
                parts.append(x.local)
            else:
                break
        else:
            y = op.run_on(*parts)
            if isinstance(y, Tensor):
                return first if y is first.local else from_local(op.call, y, axes, placement)
    labels = [range(-x.ndim, 0) for x in tensors]
    return run_on_shards(op, op.run_on, tensors, labels, max(labels, key=len))


POINTWISE = Rule(pointwise, "pointwise")


def takes_zeros(op: Op, x: Sharded) -> bool:
    """Whether the operator gets zeros for the skipped padding of `x`, or `x` as it is."""
    if x.call.is_skipping:
        return x.numel() == x.placement.total and _hides_padding(op, x)
    return not (running.call and op.name == "float")  # accelerate converts every output


def _hides_padding(op: Op, x: Sharded) -> bool:
    """Whether the operator masks the skipped padding of `x`, as in a loss for each token."""
    name, tensors = op.name.strip("_"), op.tensors()
    if name in ("mul", "rmul", "masked_fill") and len(tensors) == 2 and not op.writes:
        mask = tensors[tensors[0] is x]
    elif name == "where" and op.func is torch.where and op.get(1, "input") is x:
        mask = tensors[0]
    else:
        return False
    pairs = zip(mask.shape[::-1], x.shape[::-1], strict=False)
    if is_split(mask) or mask.ndim > x.ndim or any(n not in (1, size) for n, size in pairs):
        return False
    if mask.ndim < x.ndim - x.axes[-1] or mask.requires_grad:
        return False
    rows = to_local(mask).expand(x.shape).movedim(x.axes, (0, 1)[: len(x.axes)])
    skipped = rows[torch.unravel_index(upload(x.placement.skipped, x.device), x.placement.shape)]
    return bool(skipped.all() if name == "masked_fill" else not skipped.any())


@query("float")
def to_float(op: Op) -> Any:
    """accelerate converts every output. One that is deferred stays so."""
    x = op.args[0]
    if type(x) is Sharded and x.compute and x.origin and x.origin.redo:
        return x if x.dtype == torch.float32 else x.origin.redo(op.func)
    return NotImplemented


@rule("to type", "pointwise")
def convert(op: Op) -> Any:
    x = op.args[0]
    if type(x) is Sharded and x.mask_info is not None:  # a mask that has not been built
        template = op.run(x.local)
        y = (
            x
            if template is x.local
            else defer(op.call, template, x.shape, lambda: op.run(full_tensor(x)))
        )
        y.mask_info = x.mask_info
        return y
    if not is_split(x) or "memory_format" not in op.kwargs:
        return pointwise(op) if is_split(x) else NotImplemented
    if not (expected := geometry.results(op.func, op.args, op.kwargs)):
        return NotImplemented
    if expected[0].is_operand:  # the strides of the part do not tell
        return x
    local = op.run(x.local)
    return from_local(op.call, local.clone() if local is x.local else local, x.axes, x.placement)
