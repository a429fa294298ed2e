"""Normalization layers. Statistics over tokens are sums over the ranks."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.rules.labels import along
from seqsync.torch._sharded.tensor import full_tensor, is_split


@rule("layer_norm rms_norm", "own")
def layer_norm(op: Op) -> Any:
    x, shape = op.args[0], op.get(1, "normalized_shape")
    return along(op, range(x.ndim - (1 if isinstance(shape, int) else len(shape)), x.ndim))


def _wide(x: Tensor) -> Tensor:
    return x.to(torch.promote_types(x.dtype, torch.float32))


def _standardize(x: Tensor, dims: list[int], eps: float) -> tuple[Tensor, Tensor, Tensor]:
    mean = x.mean(dims, keepdim=True)
    centered = x - mean
    variance = centered.square().mean(dims, keepdim=True)
    return centered * (variance + eps).rsqrt(), mean, variance


def _affine(op: Op, y: Tensor) -> Tensor:
    x, weight, bias = op.args[0], op.kwargs.get("weight"), op.kwargs.get("bias")
    sizes = -1, *[1] * (x.ndim - 2)
    y = y if weight is None else y * weight.view(sizes)
    result: Tensor = (y if bias is None else y + bias.view(sizes)).to(x.dtype)
    return result


@rule("group_norm instance_norm")
def group_norm(op: Op) -> Any:
    x = op.args[0]
    if not is_split(x) or op.func not in (F.group_norm, F.instance_norm) or x.ndim < 2:
        return NotImplemented
    if op.kwargs.get("running_mean") is not None or not op.kwargs.get("use_input_stats", True):
        return NotImplemented
    groups = op.get(1, "num_groups") if op.name == "group_norm" else x.shape[1]
    if x.shape[1] % groups or x.numel() == len(x) * groups:
        return NotImplemented
    grouped = _wide(x).unflatten(1, (groups, -1))
    y = _standardize(grouped, [*range(2, grouped.ndim)], op.kwargs["eps"])[0]
    return _affine(op, y.flatten(1, 2))


@rule("batch_norm")
def batch_norm(op: Op) -> Any:
    x = op.args[0]
    if not is_split(x) or op.func is not F.batch_norm or x.ndim < 2:
        return NotImplemented
    means, variances = op.get(1, "running_mean"), op.get(2, "running_var")
    count, eps = x.numel() // max(x.shape[1], 1), op.kwargs["eps"]
    if count < 2 or eps <= 0 or (means is None and not op.kwargs["training"]):
        return NotImplemented
    if not op.kwargs["training"]:
        sizes = -1, *[1] * (x.ndim - 2)
        return _affine(op, (_wide(x) - means.view(sizes)) * (variances.view(sizes) + eps).rsqrt())
    y, mean, variance = _standardize(_wide(x), [0, *range(2, x.ndim)], eps)
    for running, new in ((means, mean), (variances, variance * (count / (count - 1)))):
        if running is not None:  # PyTorch does not count this write either
            running.data.lerp_(
                full_tensor(new).detach().flatten().to(running), op.kwargs["momentum"]
            )
    return _affine(op, y)
