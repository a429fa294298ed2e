"""Finds the long calls of convolutional encoders and decoders, whose inputs may be short.

    codec.decode(latents)       # calls `codec.decoder`, which makes 512 samples of each latent

The layers of a module tell how far it enlarges its input, whatever its class and its caller are.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.layers.module_tree import LAYERS
from seqsync.torch._split.calls import parts
from seqsync.torch._split.prediction.clips import MOST_COMPRESSION, Clip

_TRANSPOSED = nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d
_LEAST_LAYERS = 4
_LEAST_SHARE = 0.9  # of the weights, which a U-Net with attention stays below


def networks_in(module: nn.Module) -> Iterator[nn.Module]:
    """Yields `module` and its parts, other than listed layers, if they mostly convolve."""
    if isinstance(module, nn.ModuleList | nn.Sequential):
        return
    layers = [x for x in module.modules() if isinstance(x, LAYERS)]
    convolutions = [x for x in layers if not isinstance(x, nn.Linear)]
    if len(convolutions) < _LEAST_LAYERS:
        return
    is_mostly = sum(map(_weights, convolutions)) >= _LEAST_SHARE * sum(map(_weights, layers))
    if is_mostly and parts.has_forward(module):
        yield module
    for child in module.children():
        yield from networks_in(child)


def _weights(layer: Any) -> int:
    """It does not read the weight, which a parametrization would compute."""
    if isinstance(layer, nn.Linear):
        return layer.in_features * layer.out_features
    channels: int = layer.in_channels * layer.out_channels // layer.groups
    return channels * int(math.prod(layer.kernel_size))


def enlargement_of(network: nn.Module) -> int | None:
    """Returns the most positions for each of the input's, or None if no layer has a stride."""
    layers: list[Any] = [x for x in network.modules() if isinstance(x, LAYERS)]
    layers = [x for x in layers if not isinstance(x, nn.Linear)]
    up = math.prod(n for x in layers if isinstance(x, _TRANSPOSED) for n in x.stride)
    down = math.prod(n for x in layers if not isinstance(x, _TRANSPOSED) for n in x.stride)
    return None if up == down == 1 else max(up // down, 1)


def describe(inputs: Inputs, enlargement: int | None) -> tuple[Clip, int] | None:
    """Returns the call's description, and the positions of its largest sample in any layer."""
    tensors = (x for x in inputs.values() if isinstance(x, Tensor) and x.ndim > 1 and x.numel())
    x = max(tensors, key=Tensor.numel, default=None)
    if x is None or x.is_meta:
        return None
    channels = 1 if x.ndim == 2 else min(x.shape[1:3])  # They come before or after the positions.
    positions = x[0].numel() // channels
    is_image = x.ndim > 3
    largest = positions * (enlargement or (MOST_COMPRESSION**2 if is_image else 1))
    kind = x.ndim, channels, x.dtype, torch.is_autocast_enabled(x.device.type)
    return Clip(kind, (len(x), 1, positions), len(x) * largest * x.itemsize), largest
