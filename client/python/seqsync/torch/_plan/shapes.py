"""What the planner is told, and the tiles that it answers with."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import torch

from seqsync import _c
from seqsync.torch import pickles
from seqsync.torch._plan.mask import Mask

PLACEMENTS = {"auto": 0, "contiguous": 1, "zigzag": 2, "whole": 4, "measured": 5}
SPLITS = {"auto": 0, "keys": 1, "heads": 2, "queries": 3}
WIRE_FORMATS = {"f32": 0, "bf16": 1, "int8": 2}
BUCKETS_MAX = _c.BUCKETS_MAX
LAYER_MASKS_MAX = 2  # of a job, besides the masks of its batches
FLOATS = {
    torch.float32: _c.F32,
    torch.float64: _c.F64,
    torch.bfloat16: _c.BF16,
    torch.float16: _c.F16,
}
SUMMABLE = FLOATS | {torch.int32: _c.I32, torch.int64: _c.I64}


@pickles.named("Layer")
@dataclass(frozen=True)
class Layer:
    """The shape of one attention call."""

    heads: int
    kv_heads: int
    dim: int
    value_dim: int
    dtype: torch.dtype
    mask: Mask | None = None  # None: the masks of the batch
    cross: bool = False
    split: str = "auto"
    streams: bool = True  # whether the plan may stream remote K/V through a few buffers
    on_device: bool = False  # the device transport moves its tensors, and the daemon only plans
    # Of attention with merged results, against the script's function. It depends on a rank's GPU,
    # and all ranks must agree on whether a layer is new.
    merge_slowdown: float = field(default=1, compare=False)

    @property
    def width(self) -> int:
        return max(self.dim, self.value_dim)

    @property
    def kernel_width(self) -> int:
        """The fused kernels need one head_dim, a multiple of 8."""
        return self.width + -self.width % 8


@dataclass(frozen=True)
class Batch:
    lengths: Sequence[int]
    masks: Sequence[Mask]
    context_lengths: Sequence[int]
    placement: str
    shares: tuple[int, ...] = ()


class Bucket(NamedTuple):
    """Gradients that are averaged together."""

    dtype: torch.dtype
    sizes: list[int]  # the elements of each
    device: torch.device
    wire_format: str = "f32"  # between nodes


class Tile(NamedTuple):
    """Queries of this rank and keys of rank `source`. The fields are those of seqsync_tile."""

    q_first: int  # global indices
    k_first: int
    q_count: int
    k_count: int
    q_row: int  # rows of the two ranks' shards
    k_row: int
    return_row: int  # of dK/dV on their way to `source`; negative for this rank's own keys
    band_low: int  # query q sees key k if band_low <= k - q <= band_high
    band_high: int
    source: int

    @property
    def is_remote(self) -> bool:
        return self.return_row >= 0
