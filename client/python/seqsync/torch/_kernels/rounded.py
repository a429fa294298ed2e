"""Pads the operands of attention to one of a few sizes, so that cuDNN can reuse its plans.

The added rows are zeros that no real query sees, and their results are dropped. They form further
sequences, or follow a single causal one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._kernels import fused
from seqsync.torch._kernels.options import Options, Partial
from seqsync.torch._plan.segments import SEGMENTS_MAX, VarlenCall

SLOWDOWN = 1.05  # an estimate, for the added rows and the copies
_SIZES_PER_DOUBLING = 16
_FEW_ROWS = 512  # that any call may get, which leaves small calls few sizes
_ADDED_SEGMENTS_MIN = 4  # in a single one, the added rows would be much more work


def _power_of_two(at_least: int) -> int:
    return 1 << (at_least - 1).bit_length()


def _round_up(rows: int, samples: int = 1) -> int:
    step = max(_power_of_two(rows) // (2 * _SIZES_PER_DOUBLING), _FEW_ROWS // samples, 1)
    return rows + -rows % step


def _with_rows(x: Tensor, rows: int) -> Tensor:
    """Appends zeros to [..., rows, heads, head_dim]."""
    return F.pad(x, (0, 0, 0, 0, 0, rows - x.shape[-3]))


# The calls of `_plan/segments.py`


def call_for(call: VarlenCall, q: Tensor, k: Tensor, dropout: float) -> VarlenCall | None:
    """Returns a call of rounded sizes that begins with `call`, unless cuDNN cannot serve that."""
    if call.segments == 1 and call.causal:
        rows = _round_up(len(q))
        starts = call.q_starts.new_tensor([0, rows])
        return VarlenCall(None, None, starts, starts, rows, rows, call.causal, call.window)

    segments = _power_of_two(call.segments + _ADDED_SEGMENTS_MIN)
    if segments > SEGMENTS_MAX:
        return None
    q_starts, q_longest = _with_segments(call.q_starts, segments)
    k_starts, k_longest = q_starts, q_longest
    if not call.is_square:
        k_starts, k_longest = _with_segments(call.k_starts, segments)
    longer = VarlenCall(
        None, None, q_starts, k_starts, q_longest, k_longest, call.causal, call.window
    )
    q = q[:1].expand(int(q_starts[-1]), -1, -1)
    k = k[:1].expand(int(k_starts[-1]), -1, -1)
    return longer if fused.fits_cudnn(longer, q, k, dropout) else None


def _with_segments(starts: Tensor, segments: int) -> tuple[Tensor, int]:
    """Returns the starts of so many segments, none of them empty, and a bound on their lengths."""
    rows = int(starts[-1])
    added = segments + 1 - len(starts)
    total = _round_up(rows + added)
    ends = rows + torch.arange(1, added + 1, device="cpu") * (total - rows) // added
    starts = torch.cat([starts, ends.to(starts.dtype)])
    longest = max(int(starts.diff().max()), _FEW_ROWS)
    return starts, min(_power_of_two(longest), total)


def cudnn(call: VarlenCall, q: Tensor, k: Tensor, v: Tensor, options: Options) -> Partial:
    """Like `fused.cudnn`, for a call that `call_for` can round."""
    longer = call_for(call, q, k, options.dropout)
    assert longer
    queries, keys = len(q), len(k)
    q_rows, k_rows = int(longer.q_starts[-1]), int(longer.k_starts[-1])
    operands = _with_rows(q, q_rows), _with_rows(k, k_rows), _with_rows(v, k_rows)
    out, lse, longer_backward = fused.cudnn(longer, *operands, options)

    def backward(rows: list[Tensor], k: Tensor, v: Tensor) -> Sequence[Tensor]:
        q, out, lse, grad = rows
        q, out, grad = (_with_rows(x, q_rows) for x in (q, out, grad))
        lse = F.pad(lse, (0, 0, 0, q_rows - queries))
        k, v = _with_rows(k, k_rows), _with_rows(v, k_rows)
        dq, dk, dv = longer_backward([q, out, lse, grad], k, v)
        return dq[:queries], dk[:keys], dv[:keys]

    return Partial(out[:queries], lse[:queries], backward)


# The calls of `scaled_dot_product_attention`, on [samples, heads, tokens, head_dim]


def batch_sizes(q: Tensor, k: Tensor, mask: Tensor | None, causal: bool) -> tuple[int, int] | None:
    """Returns rounded numbers of queries and keys, unless real queries would see the added keys."""
    queries, keys = q.shape[2], k.shape[2]
    if mask is not None and mask.shape[-2:-1] not in ((), (1,)):  # a row for each query
        return None
    rows = _round_up(queries, len(q))
    if queries == keys:
        return (rows, rows) if causal else None
    return None if causal else (rows, keys)  # a context mostly has one length


def on_batch(
    function: Callable[..., Tensor], q: Tensor, k: Tensor, v: Tensor, sizes: tuple[int, int]
) -> Tensor:
    """Returns `function(q, k, v)`, computed with the numbers of tokens from `batch_sizes`."""

    def with_tokens(x: Tensor, tokens: int) -> Tensor:
        return _with_rows(x.transpose(1, 2), tokens).transpose(1, 2)

    queries, keys = sizes
    if keys != k.shape[2]:
        k, v = with_tokens(k, keys), with_tokens(v, keys)
    out = function(with_tokens(q, queries), k, v)
    # The gradient of this slice has the layout of `fused.fix_gradient_layout`, without a copy.
    return out.transpose(1, 2)[:, : q.shape[2]].transpose(1, 2)
