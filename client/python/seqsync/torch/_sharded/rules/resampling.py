"""Pooling and resizing, which mix the last axes of their input.

The split moves to the samples or the channels. The exception is the upsampling of decoders, which
repeats each row: the copies stay on the rank of their row.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import Split
from seqsync.torch._sharded.rules.labels import label_axes, run_on_shards
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import from_local, is_split, split_of, to_local

# The number of last axes that each operator mixes.
_MIXED_NDIM = {
    **dict.fromkeys("avg_pool1d max_pool1d adaptive_avg_pool1d".split(), 1),
    **dict.fromkeys("avg_pool2d max_pool2d adaptive_avg_pool2d".split(), 2),
    **dict.fromkeys("avg_pool3d max_pool3d adaptive_avg_pool3d".split(), 3),
    **dict.fromkeys("pixel_shuffle pixel_unshuffle".split(), 3),
}
_FIRST_SPATIAL = 2
_LARGE = 1 << 14  # elements of a result for which it pays to split a whole input
# PyTorch finds the nearest row in float32. That is exact up to this length, for a power of two.
_EXACT_LENGTH = 1 << 23


@rule(" ".join(_MIXED_NDIM))
def resample(op: Op) -> object:
    x = op.args[0]
    if not is_split(x) or x.numel() == 0:
        return NotImplemented
    if op.kwargs.get("return_indices") or "with_indices" in op.func.__name__:
        return NotImplemented
    first_mixed = _FIRST_SPATIAL if op.name == "interpolate" else x.ndim - _MIXED_NDIM[op.name]
    mixed = range(first_mixed, x.ndim)
    labels = label_axes(x, mixed)

    def run(shard: Tensor) -> object:
        for axis, size in enumerate(shard.shape):
            if size == 0 and axis not in mixed:
                return _run_on_empty_shard(op, shard, axis)
        return op.run(shard)

    return run_on_shards(op, run, [x], [labels], labels)


def _run_on_empty_shard(op: Op, shard: Tensor, empty_axis: int) -> object:
    """These operators refuse an empty shard, so it gets a slice of zeros that the result drops."""
    sizes = [max(size, 1) for size in shard.shape]
    padded = torch.cat([shard, shard.new_zeros(sizes)], empty_axis)
    return op.run(padded).narrow(empty_axis, 0, 0)


@rule("interpolate")
def interpolate(op: Op) -> object:
    x = op.args[0]
    is_nearest = op.kwargs.get("mode") in ("nearest", "nearest-exact")
    expected = geometry.results(op.func, op.args, op.kwargs) if is_nearest else None
    if not expected:
        return resample(op)
    shape = expected[0].shape
    split = _spatial_split(op, shape)
    if split is None or not _repeats_rows(op, split.axes[0], shape):
        return resample(op)

    (axis,), source = split
    factor = shape[axis] // x.shape[axis]
    key = "upsample", source, factor
    target = op.call.table(key, lambda: op.call.placement(source.runs.stretch(factor)))
    options = dict(op.kwargs)
    if options["size"] is not None:
        options["size"] = *shape[_FIRST_SPATIAL:axis], target.count, *shape[axis + 1 :]
    return from_local(op.call, op.func(to_local(x, *split), **options), split.axes, target)


def _spatial_split(op: Op, shape: torch.Size) -> Split | None:
    """Returns a split of the input along one spatial axis, with rows on every rank.

    A whole input is split along its height if it grows to a large `shape`, like the latents that
    condition each layer of a decoder.
    """
    x = op.args[0]
    if is_split(x):
        split = split_of(x)
    elif running.call and math.prod(shape) > max(x.numel(), _LARGE):
        axis = max(x.ndim - 2, _FIRST_SPATIAL)
        split = Split((axis,), op.call.blocks(x.shape[axis]))
    else:
        return None
    if len(split.axes) > 1 or split.axes[0] < _FIRST_SPATIAL:
        return None
    # Upsampling multiplies the rows that a rank has too many, so they move while they are few.
    blocks = op.call.blocks(split.placement.total)
    if max(blocks.layout.counts) < max(split.placement.layout.counts):
        split = Split(split.axes, blocks)
    return None if 0 in split.placement.layout.counts else split


def _repeats_rows(op: Op, axis: int, shape: torch.Size) -> bool:
    """Returns whether resizing to `shape` repeats each index of `axis` equally often."""
    x = op.args[0]
    scales = op.kwargs["scale_factor"]
    if not isinstance(scales, tuple | list):
        scales = [scales or 1]
    if any(scale % 1 for scale in scales):  # kernels round these in ways that depend on the shape
        return False
    factor, remainder = divmod(shape[axis], x.shape[axis])
    return remainder == 0 and factor.bit_count() == 1 and shape[axis] <= _EXACT_LENGTH
