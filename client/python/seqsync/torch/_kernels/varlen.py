"""The calls of `_plan/segments.py` in PyTorch's fused kernels. Nothing here waits for the device.

Tensors are [rows, heads, head_dim] with one head_dim, a multiple of 8. The log-sum-exp is
[rows, heads] in float32.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from seqsync.torch import _compat
from seqsync.torch._kernels import tiled
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan.segments import FAR, KernelCall
from seqsync.torch._transport.memory import upload

_BOTTOM_RIGHT = 2  # the memory-efficient kernel's number for that causal mask


def why_not(options: Options, device: torch.device) -> str | None:
    """What the kernels lack for a layer."""
    lacking = {
        "attention dropout": options.dropout,
        "soft-capping": options.softcap,
        "ALiBi": options.alibi_slopes is not None,
        "ROCm": device.type == "cuda" and torch.version.hip,
    }
    return next((name for name, is_used in lacking.items() if is_used), None)


@functools.cache
def _has_flash(device: torch.device, dtype: torch.dtype, width: int) -> bool:
    """Before PyTorch 2.7, its log-sum-exp has another layout."""
    capability = torch.cuda.get_device_capability(device)
    widest = 256 if capability in ((8, 0), (9, 0)) else 192  # in the backward pass
    is_built = (
        _compat.has_version("torch", "2.7") and torch.backends.cuda.is_flash_attention_available()
    )
    return is_built and dtype != torch.float32 and capability >= (8, 0) and width <= widest


@functools.cache
def has_bfloat16(device: torch.device) -> bool:
    return torch.cuda.get_device_capability(device) >= (8, 0)


def pads(device: torch.device, dtype: torch.dtype, width: int) -> bool:
    """Whether the kernel takes as much memory for every segment as for the longest."""
    return device.type == "cuda" and not _has_flash(device, dtype, width + -width % 8)


def _starts(call: KernelCall, q: Tensor) -> list[Tensor]:
    return [upload(x, q.device) for x in (call.q_starts, call.k_starts)]


def _flash(call: KernelCall, q: Tensor, scale: float) -> tuple[list[Any], dict[str, Any]]:
    # For a longest segment of one query, it would take the path for decoding and drop the mask.
    sizes = [*_starts(call, q), max(call.q_longest, 2), call.k_longest, 0.0, call.causal]
    left = -1 if call.window is None else call.window - 1
    return sizes, {"scale": scale, "window_size_left": left, "window_size_right": call.causal - 1}


def _places(starts: Tensor, rows: int) -> tuple[Tensor, Tensor]:
    """The segment of each row, and its place there."""
    row = torch.arange(rows, device=starts.device, dtype=starts.dtype)
    segment = torch.searchsorted(starts, row, right=True) - 1
    return segment, (row - starts[segment]).long()


def _groups(x: Tensor, k: Tensor) -> tuple[Tensor, ...]:
    """The memory-efficient kernel takes one query head for each K/V head at a time."""
    return torch.unflatten(x, 1, (k.shape[1], -1)).unbind(2)


def _blocks(call: KernelCall) -> Iterator[tiled.Block]:
    """The CPU has no variable-length kernel."""
    ends = (itertools.pairwise(x.tolist()) for x in (call.q_starts, call.k_starts))
    for (q0, q1), (k0, k1) in zip(*ends, strict=True):
        high = k1 - q1 if call.causal else 2 * FAR
        low = -2 * FAR if call.window is None else high - call.window + 1
        yield from tiled.blocks(q0, q1, k0, k1, low, high)


def forward(
    call: KernelCall, q: Tensor, k: Tensor, v: Tensor, scale: float
) -> tuple[Tensor, Tensor]:
    """The output and the log-sum-exp. Every query sees a key."""
    if q.device.type == "cpu":
        out, lse = tiled.nothing_seen(q, v.shape[2])
        for block in _blocks(call):
            rows = block.queries
            keys = block.keys
            part = tiled.block_forward(block, q[rows], k[keys], v[keys], scale)
            tiled.merge(out[rows], lse[rows], *part)
        return out, lse
    if _has_flash(q.device, q.dtype, q.shape[2]):
        sizes, options = _flash(call, q, scale)
        out, lse, *_ = _compat.flash_varlen(q, k, v, *sizes, False, **options)
        return out, lse.t()
    starts = _starts(call, q)
    sizes = [*starts, call.q_longest, call.k_longest, 0.0, _BOTTOM_RIGHT * call.causal, True]
    options = {"scale": scale, "window_size": call.window}
    parts = [
        _compat.efficient_varlen(x[None], k[None], v[None], None, *sizes, **options)
        for x in _groups(q, k)
    ]
    segment, place = _places(starts[0], len(q))
    out = torch.stack([part[0][0] for part in parts], 2).flatten(1, 2)
    return out, torch.stack([part[1][segment, :, place] for part in parts], 2).flatten(1)


def backward(
    call: KernelCall, rows: list[Tensor], k: Tensor, v: Tensor, scale: float
) -> list[Tensor]:
    """The call's share of dq, dk and dv. `rows`: q, and over all keys out, lse, out's gradient."""
    q, out, lse, grad = rows
    if q.device.type == "cpu":
        totals = [torch.zeros_like(x, dtype=torch.float32) for x in (q, k, v)]
        for block in _blocks(call):
            at = block.queries
            keys = block.keys
            inputs = q[at], k[keys], v[keys], out[at], lse[at], grad[at]
            parts = tiled.block_backward(block, *inputs, scale)
            for total, index, part in zip(totals, (at, keys, keys), parts, strict=True):
                total[index] += part
        return totals
    if _has_flash(q.device, q.dtype, q.shape[2]):
        sizes, options = _flash(call, q, scale)
        state = q.new_empty(2, dtype=torch.uint64)  # for no dropout
        lse = lse.t().contiguous()
        inputs = grad, q, k, v, out, lse
        return [*_compat.flash_varlen_backward(*inputs, *sizes, state, state, **options)]
    starts = _starts(call, q)
    seed = torch.zeros((), dtype=torch.int64, device="cpu")
    segment, place = _places(starts[0], len(q))
    shape = len(call.q_starts) - 1, k.shape[1], call.q_longest + -call.q_longest % 32
    dq = []
    dk, dv = (torch.zeros_like(x, dtype=torch.float32) for x in (k, v))
    for x, y, own_lse, dy in zip(*(_groups(each, k) for each in rows), strict=True):
        padded = lse.new_full(shape, math.inf)  # as the forward kernel leaves it
        padded[segment, :, place] = own_lse
        x, y, dy = (each.contiguous()[None] for each in (x, y, dy))
        parts = _compat.efficient_varlen_backward(
            *(dy, x, k[None], v[None], None, y, *starts, call.q_longest, call.k_longest, padded),
            *(0.0, seed, seed, _BOTTOM_RIGHT * call.causal, False),
            scale=scale,
            window_size=call.window,
        )
        dq.append(parts[0][0])
        dk += parts[1][0]
        dv += parts[2][0]
    return [torch.stack(dq, 2).flatten(1, 2), dk, dv]
