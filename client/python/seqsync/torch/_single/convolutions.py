"""Finds the long calls of convolutional encoders and decoders, whose inputs may be short.

    codec.decode(latents)       # calls `codec.decoder`, which makes 512 samples of each latent

The layers of a module tell how far it enlarges its input, whatever its class and its caller are.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.layers.module_tree import LAYERS
from seqsync.torch._sharded.tensor import Sharded
from seqsync.torch._single.process import process
from seqsync.torch._split.calls import parts
from seqsync.torch._split.prediction.clips import PIXEL_CHANNELS, Clip
from seqsync.torch._transport.parts import is_dense

_TRANSPOSED = nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d
_LEAST_LAYERS = 4
_LEAST_SHARE = 0.9  # of the weights, which a U-Net with attention stays below
_LEAST_IF_ENLARGING = 0.5  # A decoder's attention comes first, and so has few positions.


class Growth(NamedTuple):
    """Has the most that any layer is estimated to make of one position of the input."""

    positions: float
    elements: float


def networks_in(module: nn.Module) -> Iterator[nn.Module]:
    """Yields `module` and its parts, other than listed layers, if they mostly convolve."""
    if isinstance(module, nn.ModuleList | nn.Sequential):
        return
    layers = [x for x in module.modules() if isinstance(x, LAYERS)]
    convolutions = [x for x in layers if not isinstance(x, nn.Linear)]
    if len(convolutions) < _LEAST_LAYERS:
        return
    least = _LEAST_IF_ENLARGING if growth_of(module).positions > 1 else _LEAST_SHARE
    is_mostly = sum(map(_weights, convolutions)) >= least * sum(map(_weights, layers))
    if is_mostly and parts.has_forward(module):
        yield module
    for child in module.children():
        yield from networks_in(child)


def _weights(layer: Any) -> float:
    """It does not read the weight, which a parametrization would compute."""
    if isinstance(layer, nn.Linear):
        return layer.in_features * layer.out_features
    channels: int = layer.in_channels * layer.out_channels // layer.groups
    return channels * _product(layer.kernel_size)


def _product(sizes: Any) -> float:
    return float(math.prod(sizes) if isinstance(sizes, tuple | list) else sizes)


def growth_of(network: nn.Module) -> Growth:
    """It assumes that the layers run in the order of their definition."""
    scale = 1.0
    most = Growth(1, 1)
    layer: Any
    for layer in network.modules():
        if isinstance(layer, _TRANSPOSED):
            scale *= _product(layer.stride)
        elif isinstance(layer, LAYERS) and not isinstance(layer, nn.Linear):
            scale /= _product(layer.stride)
        elif _interpolates(layer):
            scale *= 4  # as if it doubled the height and the width
        elements = getattr(layer, "out_channels", 0) if isinstance(layer, LAYERS) else 0
        most = Growth(max(most.positions, scale), max(most.elements, elements * max(scale, 1)))
    return most


def _interpolates(layer: nn.Module) -> bool:
    """Such a layer may call a function, and then only its name tells."""

    def upsamples(x: nn.Module) -> bool:
        name = type(x).__name__.lower()
        return "upsampl" in name or isinstance(x, (nn.PixelShuffle, *_TRANSPOSED))

    return upsamples(layer) and sum(map(upsamples, layer.modules())) == 1


def describe(inputs: Inputs, growth: Growth) -> tuple[Clip, float] | None:
    """Returns the call's description, and the positions of a sample in its longest layer."""
    x = max(filter(_is_signal, inputs.values()), key=lambda x: x.numel(), default=None)
    if x is None:
        return None
    channels = 1 if x.ndim == 2 else min(x.shape[1:3])  # They come before or after the positions.
    positions = x.shape[1:].numel() // channels
    nbytes = len(x) * positions * growth.elements * x.itemsize
    kind = x.ndim, channels, x.dtype, torch.is_autocast_enabled(x.device.type)
    clip = Clip(kind, (len(x), 1, positions), math.ceil(nbytes / PIXEL_CHANNELS))
    return clip, positions * growth.positions


def _is_signal(x: Any) -> bool:
    is_real = type(x) is Sharded or (type(x) is Tensor and is_dense(x))
    return is_real and x.device == process.device and x.ndim > 1 and bool(x.numel())
