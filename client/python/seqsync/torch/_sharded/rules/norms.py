"""Normalization layers. Statistics over tokens are sums over the ranks.

Layer norm stays within a token, so PyTorch's kernel runs on each shard. Group, instance and batch
norm average over the split axis. They are written out in operators on sharded tensors, whose own
rules communicate:

    centered = x - x.mean(dims, keepdim=True)  # an all-reduce of the sums; `x` does not move
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.rules.labels import along
from seqsync.torch._sharded.tensor import full_tensor, is_split


@rule("layer_norm rms_norm", "own")
def layer_norm(op: Op) -> object:
    x = op.args[0]
    shape = op.get(1, "normalized_shape")
    normalized_ndim = 1 if isinstance(shape, int) else len(shape)
    return along(op, range(x.ndim - normalized_ndim, x.ndim))


@rule("group_norm instance_norm")
def group_norm(op: Op) -> object:
    """Instance norm without running statistics is group norm with a group for each channel."""
    x = op.args[0]
    if not is_split(x) or op.func not in (F.group_norm, F.instance_norm) or x.ndim < 2:
        return NotImplemented
    if op.kwargs.get("running_mean") is not None or not op.kwargs.get("use_input_stats", True):
        return NotImplemented
    samples, channels = x.shape[:2]
    groups = op.get(1, "num_groups") if op.name == "group_norm" else channels
    has_one_value_per_group = x.numel() == samples * groups
    if channels % groups != 0 or has_one_value_per_group:  # PyTorch decides whether to raise
        return NotImplemented

    grouped = _upcast(x).unflatten(1, (groups, -1))
    y, _, _ = _standardize(grouped, list(range(2, grouped.ndim)), op.kwargs["eps"])
    return _affine(op, y.flatten(1, 2))


@rule("batch_norm")
def batch_norm(op: Op) -> object:
    """Uses the statistics of the whole batch, so the running ones stay equal on all ranks."""
    x = op.args[0]
    if not is_split(x) or op.func is not F.batch_norm or x.ndim < 2:
        return NotImplemented
    running_mean = op.get(1, "running_mean")
    running_var = op.get(2, "running_var")
    eps = op.kwargs["eps"]
    values_per_channel = x.numel() // max(x.shape[1], 1)
    if values_per_channel < 2 or eps <= 0:  # PyTorch decides whether to raise
        return NotImplemented

    if not op.kwargs["training"]:
        if running_mean is None:
            return NotImplemented
        return _affine(op, _standardize_with(x, running_mean, running_var, eps))

    y, mean, variance = _standardize(_upcast(x), [0, *range(2, x.ndim)], eps)
    unbiased_variance = variance * (values_per_channel / (values_per_channel - 1))
    _update_running(op, running_mean, mean)
    _update_running(op, running_var, unbiased_variance)
    return _affine(op, y)


def _upcast(x: Tensor) -> Tensor:
    """Returns `x` in float32 or wider, in which PyTorch's kernels compute statistics too."""
    return x.to(torch.promote_types(x.dtype, torch.float32))


def _standardize(x: Tensor, dims: list[int], eps: float) -> tuple[Tensor, Tensor, Tensor]:
    """Returns `x` normalized over `dims`, its mean, and its biased variance."""
    mean = x.mean(dims, keepdim=True)
    centered = x - mean
    variance = centered.square().mean(dims, keepdim=True)
    return centered * (variance + eps).rsqrt(), mean, variance


def _standardize_with(x: Tensor, mean: Tensor, variance: Tensor, eps: float) -> Tensor:
    """Returns `x` normalized with given statistics for each channel."""
    centered = _upcast(x) - _per_channel(mean, x)
    return centered * (_per_channel(variance, x) + eps).rsqrt()


def _per_channel(values: Tensor, x: Tensor) -> Tensor:
    """Returns a view of `values` that broadcasts to `x`, which is [samples, channels, ...]."""
    spatial = (1,) * (x.ndim - 2)
    return values.view((-1, *spatial))


def _affine(op: Op, y: Tensor) -> Tensor:
    """Returns the normalized `y` with the layer's weight and bias, in the type of its input."""
    x = op.args[0]
    weight = op.kwargs.get("weight")
    bias = op.kwargs.get("bias")
    if weight is not None:
        y = y * _per_channel(weight, x)
    if bias is not None:
        y = y + _per_channel(bias, x)
    return y.to(x.dtype)


def _update_running(op: Op, running: Tensor | None, statistic: Tensor) -> None:
    if running is None:
        return
    # `.data` leaves the version counter alone. PyTorch does not count this write either.
    running.data.lerp_(full_tensor(statistic).detach().flatten().to(running), op.kwargs["momentum"])
