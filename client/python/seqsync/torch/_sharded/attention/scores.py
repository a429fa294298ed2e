"""Hides keys from attention by lowering their scores until their weights are exactly zero.

The planner cannot express every mask with padding. One more channel in the queries and keys hides
the padding without a mask:

    [q, r] . [k, -r] = q . k - r * r  # a padded key
    [q, r] . [k,  0] = q . k          # any other key
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._core.readings import Readings
from seqsync.torch._internals import compat
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import upload

EXTRA_CHANNELS = 8  # fused kernels need a multiple of 8
_UNDERFLOW = 110  # exp(-104) is 0 in float32
_ROUNDING = 1.05  # covers that of bfloat16
_NORM_MAX = 6000  # the root of its margin still fits float16


class PaddedRows(NamedTuple):
    """This rank's tokens in a plan whose mask does not hide padding. Both are [tokens, 1, 1]."""

    is_padding: Tensor
    has_keys: Tensor


@compat.unrecorded
def needed_margin(group: Group, q: Tensor, k: Tensor, scale: float) -> float:
    """Returns by how much a score must be lowered to leave its key no weight. Collective.

    No score exceeds the product of the largest norms. `q` and `k` are this rank's shards.
    """
    local_norms = torch.stack([_largest_norm(q), _largest_norm(k)]).cpu()
    norms = group.gather(local_norms[None], [1] * group.size).amax(0)
    return _margin(float(norms.prod()), scale)


@compat.unrecorded
def assumed_margin(readings: Readings, q: Tensor, k: Tensor, scale: float) -> float:
    """As `needed_margin`, but from a bound on the norms that the GPU checks without a wait."""
    norm = torch.maximum(_largest_norm(q), _largest_norm(k))
    readings.refuse_if(
        norm.isfinite() & (norm > _NORM_MAX),  # otherwise the result shows the overflow
        f"a query or a key of attention has a norm above {_NORM_MAX}, so seqsync cannot hide the "
        "padding of this batch from it; unless training has diverged, pack the documents",
    )
    return _margin(_NORM_MAX**2, scale)


def _margin(largest_product: float, scale: float) -> float:
    score_range = 2 * abs(scale) * largest_product
    return _ROUNDING * (score_range + _UNDERFLOW)


def _largest_norm(x: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(x.detach(), dim=-1, dtype=torch.float32)
    return norms.max() if norms.numel() else norms.new_zeros(())


def lower_padding(q: Tensor, k: Tensor, rows: PaddedRows, amount: float) -> tuple[Tensor, Tensor]:
    """Appends a channel whose product is `-amount` for padded keys, and 0 for all others."""
    root = math.sqrt(amount)
    return _with_channel(q, rows.has_keys, root), _with_channel(k, rows.is_padding, -root)


def _with_channel(x: Tensor, where: Tensor, value: float) -> Tensor:
    """Appends to each head a channel that has `value` at `where`, and channels of zeros."""
    channel = upload(where, x.device).to(x.dtype) * value
    channels = F.pad(channel, (0, EXTRA_CHANNELS - 1))
    return torch.cat([x, channels.expand(-1, x.shape[1], -1)], -1)
