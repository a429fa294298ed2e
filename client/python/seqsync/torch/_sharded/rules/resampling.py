"""Resizing, which mixes the spatial axes of its input.

The split moves to the samples or the channels. The exception is the upsampling of decoders, which
repeats each row: the copies stay on the rank of their row.
"""

from __future__ import annotations

import math

import torch

from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import Split
from seqsync.torch._sharded.rules.axes import run_apart
from seqsync.torch._sharded.rules.labels import label_axes
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import from_local, is_split, split_of, to_local

_FIRST_SPATIAL = 2
_LARGE = 1 << 14  # elements of a result for which it pays to split a whole input
# PyTorch finds the nearest row in float32. That is exact up to this length, for a power of two.
_EXACT_LENGTH = 1 << 23


def _by_samples_or_channels(op: Op) -> object:
    tensors = op.tensors()  # the input, and perhaps a size
    out = label_axes(tensors[0], range(_FIRST_SPATIAL, tensors[0].ndim))
    return run_apart(op, tensors, [out, *([None] * x.ndim for x in tensors[1:])], out)


@rule("interpolate")
def interpolate(op: Op) -> object:
    x = op.args[0]
    is_nearest = op.kwargs.get("mode") in ("nearest", "nearest-exact")
    expected = geometry.results(op.func, op.args, op.kwargs) if is_nearest else None
    if not expected:
        return _by_samples_or_channels(op)
    shape = expected[0].shape
    split = _spatial_split(op, shape)
    if split is None or not _repeats_rows(op, split.axes[0], shape):
        return _by_samples_or_channels(op)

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
