"""Predicts the memory of a video VAE's call from its measured turns.

Tokens would mislead. A VAE computes a few frames, a tile or a sample at a time, so a smaller call
may need as much memory as a larger one.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Hashable
from typing import NamedTuple

import torch
from torch import Tensor, nn

from seqsync.torch._internals import compat
from seqsync.torch._models.arguments import Inputs

PARTS = {"encode": "encoder", "decode": "decoder"}  # the module that each method runs
_MOST_COMPRESSION = 32  # of the height and the width, for a VAE that does not name its own
_CLIPS_KEPT = 256
PIXEL_CHANNELS = 256
_PIXEL_ELEMENTS = 8 * PIXEL_CHANNELS  # that an image needs at most, in 8 tensors


class Clip(NamedTuple):
    """Describes the pixels or the latents of one call."""

    kind: Hashable  # all that decides its memory, apart from the sizes
    sizes: tuple[int, int, int]  # the samples, the frames, and the positions in a frame
    pixel_bytes: int  # of an image at full size, for one channel; 0 for several frames

    @property
    def estimate(self) -> int:
        """The bytes of an image that has not been measured."""
        return self.pixel_bytes * _PIXEL_ELEMENTS

    def growth_over(self, other: Clip) -> float:
        pairs = zip(self.sizes, other.sizes, strict=True)
        return math.prod(max(new / old, 1) for new, old in pairs)


class MeasuredClips(dict[Clip, float]):
    """Holds the bytes that each of the latest clips would have needed in a whole call."""

    def add(self, clip: Clip, nbytes: float) -> None:
        self[clip] = nbytes
        if len(self) > _CLIPS_KEPT:
            del self[next(iter(self))]

    def predict(self, clip: Clip) -> float:
        """Returns an upper bound, or infinity. A mask of attention grows with the square."""
        alike = (x for x in self if x.kind == clip.kind)
        bounds = [self[x] * clip.growth_over(x) ** 2 for x in alike]
        if clip.pixel_bytes and all(self[x] <= x.estimate for x in self if x.pixel_bytes):
            bounds.append(clip.estimate)
        return min(bounds, default=math.inf)


def is_video_vae(module: nn.Module) -> bool:
    """Returns True with only one of the two parts too, since a script may delete the other."""
    kind = type(module)
    names = [name for name in PARTS if hasattr(kind, name)]
    if not all(inspect.isfunction(inspect.getattr_static(kind, name)) for name in names):
        return False
    parts = (part_of(module, name) for name in names)
    layers = (x for part in parts if part is not None for x in part.modules())
    return any(isinstance(x, nn.Conv3d) for x in layers) and not compat.is_fsdp(module)


def part_of(vae: nn.Module, method: str) -> nn.Module | None:
    return dict(vae.named_children()).get(PARTS[method])


def clip_in(inputs: Inputs) -> Tensor | None:
    tensors = (x for x in inputs.values() if isinstance(x, Tensor))
    return next((x for x in tensors if x.ndim == 5 and x.numel()), None)


def describe(vae: nn.Module, is_decoder: bool, inputs: Inputs) -> Clip:
    x = clip_in(inputs)
    assert x is not None
    samples, channels, frames, height, width = x.shape
    # The public flags and numbers choose tiles, slices and the frames of a chunk.
    numbers = ((name, value) for name, value in vars(vae).items() if isinstance(value, int))
    settings = frozenset((name, value) for name, value in numbers if not name.startswith("_"))
    kind = settings, channels, x.dtype, torch.is_autocast_enabled(x.device.type)
    ratio = getattr(vae, "spatial_compression_ratio", None) if is_decoder else 1
    ratio = ratio if isinstance(ratio, int) else _MOST_COMPRESSION
    pixel_bytes = samples * height * width * ratio**2 * x.itemsize if frames == 1 else 0
    return Clip(kind, (samples, frames, height * width), pixel_bytes)
