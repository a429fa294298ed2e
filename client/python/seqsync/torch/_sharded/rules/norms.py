"""Normalization layers. Statistics over tokens are sums over the ranks.

Layer norm stays within a token, so PyTorch's kernel runs on each shard. Group, instance and batch
norm mostly average over the split axis, which normalization.py does.
"""

from __future__ import annotations

import math
from typing import cast

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._sharded import moves
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import Axes
from seqsync.torch._sharded.rules.labels import along, choice_for, start_split
from seqsync.torch._sharded.rules.normalization import Normalization
from seqsync.torch._sharded.tensor import from_local, full_tensor, is_split, to_local

_SAMPLES = 0
_CHANNELS = 1


@rule("layer_norm rms_norm", "own")
def layer_norm(op: Op) -> object:
    x = op.args[0]
    shape = op.get(1, "normalized_shape")
    normalized_ndim = 1 if isinstance(shape, int) else len(shape)
    if not is_split(x) and op.call.is_part:  # or a method's first block would keep a whole result
        x = start_split(op.call, x, range(x.ndim - normalized_ndim))
        if is_split(x):
            return op.run(x)
    return along(op, range(x.ndim - normalized_ndim, x.ndim))


@rule("group_norm")
def group_norm(op: Op) -> object:
    if op.func is not F.group_norm or not _has_valid_operands(op):
        return NotImplemented
    x = op.args[0]
    groups = op.get(1, "num_groups")
    has_one_value_per_group = x.numel() == x.shape[_SAMPLES] * groups
    if groups < 1 or x.shape[_CHANNELS] % groups or has_one_value_per_group:
        return NotImplemented
    if x.axes == (_SAMPLES,) or x.ndim == 2:
        return along(op, range(1, x.ndim))
    return _over_ranks(op, list(range(2, x.ndim)), group_size=x.shape[_CHANNELS] // groups)


@rule("instance_norm")
def instance_norm(op: Op) -> object:
    if op.func is not F.instance_norm or not _has_valid_operands(op):
        return NotImplemented
    x = op.args[0]
    running = op.kwargs["running_mean"], op.kwargs["running_var"]
    has_running = any(statistic is not None for statistic in running)
    if not op.kwargs["use_input_stats"]:
        if not has_running:
            return NotImplemented
        # This is the same function, and accepts an empty shard.
        options = {name: op.kwargs[name] for name in ("weight", "bias", "eps")}
        return F.batch_norm(x, *running, **options)
    if x.axes == (_SAMPLES,) and not has_running and 0 not in x.placement.layout.counts:
        return along(op, range(1, x.ndim))
    return _over_ranks(op, list(range(2, x.ndim)), *running)


@rule("batch_norm")
def batch_norm(op: Op) -> object:
    """Uses the statistics of the whole batch, so the running ones stay equal on all ranks."""
    if op.func is not F.batch_norm or not _has_valid_operands(op) or op.kwargs["eps"] <= 0:
        return NotImplemented
    x = op.args[0]
    running = op.get(1, "running_mean"), op.get(2, "running_var")
    if op.kwargs["training"]:
        return _over_ranks(op, [_SAMPLES, *range(2, x.ndim)], *running)
    if any(statistic is None for statistic in running):
        return NotImplemented
    return along(op, [_CHANNELS])


def _has_valid_operands(op: Op) -> bool:
    """Returns whether the input is split, and all other tensors have a value for each channel."""
    x, *others = op.tensors()
    if not is_split(x) or x.ndim < 2 or x.numel() == 0 or not x.dtype.is_floating_point:
        return False
    return all(y.shape == (x.shape[_CHANNELS],) for y in others)


def _over_ranks(
    op: Op,
    dims: list[int],
    running_mean: Tensor | None = None,
    running_var: Tensor | None = None,
    group_size: int = 1,
) -> object:
    """Normalizes over `dims` and groups of channels, with a split along some of `dims`."""
    x = op.args[0]
    count = group_size * math.prod(x.shape[axis] for axis in dims)
    labels = [axis if axis in dims else None for axis in range(x.ndim)]
    choice = choice_for(op, [x], [labels], labels)
    if choice is None or count < 2:
        return NotImplemented
    axes = cast(Axes, choice.labels)  # each label is its axis
    placement = moves.with_padding(op.call, choice.placement)

    norm = Normalization(op.call, dims, group_size, count, op.kwargs["eps"], _result_dtype(op))
    weight = full_tensor(op.kwargs["weight"])
    bias = full_tensor(op.kwargs["bias"])
    local, statistics = norm(to_local(x, axes, placement), weight, bias)
    if running_mean is not None:
        _update_running(op, running_mean, statistics.mean)
    if running_var is not None:
        _update_running(op, running_var, statistics.variance * (count / (count - 1)))
    return from_local(op.call, local, axes, placement)


def _result_dtype(op: Op) -> torch.dtype:
    """CUDA's autocast runs group norm in float32."""
    x: Tensor = op.args[0]
    if op.name == "group_norm" and x.device.type == "cuda" and torch.is_autocast_enabled("cuda"):
        return torch.promote_types(x.dtype, torch.float32)
    return x.dtype


def _update_running(op: Op, running: Tensor, statistic: Tensor) -> None:
    by_channel = statistic.mean(_SAMPLES).flatten()
    # `.data` leaves the version counter alone. PyTorch does not count this write either.
    running.data.lerp_(by_channel.to(running), op.kwargs["momentum"])
