"""What attention keeps for its backward pass in one process, besides Q, K, V and the output.

Most operators keep on a rank a share of what they keep in one process. Attention does not: seqsync
runs it in other kernels, which need no dense mask and store no weights. So the bytes of one process
follow from the kernel that it would run on that device:

    fused SDPA, FlashAttention  the log-sum-exp, and SDPA's mask in the type of the scores
    SDPA's kernel "math"        the weights in float32; CPUs take it for dropout
    eager attention             the weights, and a copy for each operator that changes them
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded.attention.planning import operand_dtype
from seqsync.torch._sharded.reporting.activations import WHOLE, Measurement, Value
from seqsync.torch._sharded.tensor import Sharded, scale_of

_FLOAT32 = torch.float32.itemsize


def of_sdpa(
    measurement: Measurement,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0,
    is_causal: bool = False,
    enable_gqa: bool = False,
    repeats_heads: bool = False,
    **_options: Any,
) -> list[Value]:
    """Takes the arguments of SDPA. With `repeats_heads`, its caller copies K/V for each head."""
    has_groups = query.shape[:-2] != key.shape[:-2]
    repeated = _repeated(query, key, value) * operand_dtype(query).itemsize if has_groups else 0
    has_mask = attn_mask is not None and attn_mask.shape[:-3] == query.shape[:-3]  # of each sample
    measurement.record_sdpa(query, key, has_mask, repeated)
    operands = query, key, value
    takes_groups = enable_gqa or repeats_heads
    if not _is_fused(*operands, attn_mask, dropout_p, is_causal, takes_groups):
        weights = _pairs(query, key) * _bytes_per_weight(query, torch.float32, dropout_p)
        return [Value(weights + _growth(*operands, torch.float32), WHOLE)]

    values = of_fused(query)
    if repeats_heads:
        values.append(Value(_growth(*operands, operand_dtype(query)), WHOLE))
    if attn_mask is not None:
        measurement.note_whole(attn_mask)
        values.append(_mask(measurement, attn_mask, operand_dtype(query)))
    return values


def of_fused(q: Tensor) -> list[Value]:
    return [Value(math.prod(q.shape[:-1]) * _FLOAT32, WHOLE)]


def of_eager(
    q: Tensor, k: Tensor, v: Tensor, dropout: float, upcasts: bool, has_softcap: bool = False
) -> list[Value]:
    """`upcasts` says that the softmax runs in float32, and its result is converted back."""
    dtype = operand_dtype(q)
    per_weight = _bytes_per_weight(q, dtype, dropout)
    upcasts |= q.is_cuda and torch.is_autocast_enabled("cuda")
    if upcasts and dtype.itemsize < _FLOAT32:
        # Dropout does not keep its operand, which is the converted copy.
        per_weight += _FLOAT32 - dtype.itemsize if dropout else _FLOAT32
    if has_softcap:  # the result of tanh
        per_weight += dtype.itemsize
    return [Value(_pairs(q, k) * per_weight + _growth(q, k, v, dtype), WHOLE)]


def _pairs(q: Tensor, k: Tensor) -> int:
    return math.prod(q.shape[:-1]) * k.shape[-2]


def _bytes_per_weight(q: Tensor, dtype: torch.dtype, dropout: float) -> int:
    """Counts the result of the softmax, and with dropout its mask and its result."""
    size = max(dtype.itemsize, operand_dtype(q).itemsize)
    if not dropout:
        return size
    mask_size = 1 if q.is_cuda else size  # only GPUs have a kernel that keeps a boolean mask
    return 2 * size + mask_size


def _growth(q: Tensor, k: Tensor, v: Tensor, dtype: torch.dtype) -> int:
    """Returns how much larger the operands are in `dtype`, with K/V for each head of `q`."""
    grown = (q.numel() + _repeated(q, k, v)) * dtype.itemsize
    return max(grown - (q.numel() + k.numel() + v.numel()) * operand_dtype(q).itemsize, 0)


def _repeated(q: Tensor, k: Tensor, v: Tensor) -> int:
    """Returns the elements of K/V with a copy for each head of `q`."""
    return math.prod(q.shape[:-2]) * k.shape[-2] * (k.shape[-1] + v.shape[-1])


def _mask(measurement: Measurement, mask: Tensor, dtype: torch.dtype) -> Value:
    """Each call converts its mask anew. One that needs no conversion may serve many layers."""
    if type(mask) is Sharded and mask.compute:
        copies = mask.mask_info.copies if mask.mask_info else 1
        return Value(copies * mask.numel() * dtype.itemsize, WHOLE)
    if mask.dtype != dtype:
        return Value(mask.numel() * dtype.itemsize, WHOLE)
    return measurement.record(mask.local if type(mask) is Sharded else mask, scale_of(mask))


@compat.unrecorded
def _is_fused(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    mask: Tensor | None,
    dropout: float,
    is_causal: bool,
    takes_groups: bool,
) -> bool:
    """Asks PyTorch which kernel SDPA would run on the whole operands."""
    if not torch.backends.cuda.math_sdp_enabled():  # this switch holds for CPUs too
        return True
    if q.shape[:-2] != k.shape[:-2] and not takes_groups:  # no fused kernel broadcasts
        return False
    dtype = operand_dtype(q)

    def example(shape: torch.Size, requires_grad: bool = False) -> Tensor:
        row = torch.empty(shape[-1:], dtype=dtype, device=q.device)
        return row.expand(shape).requires_grad_(requires_grad)

    queries, keys, values = (example(q.shape[:-2] + x.shape[-2:]) for x in (q, k, v))
    bias = None if mask is None else example(mask.shape, mask.requires_grad)
    return compat.sdpa_backend(queries, keys, values, dropout, is_causal, bias) != "MATH"
