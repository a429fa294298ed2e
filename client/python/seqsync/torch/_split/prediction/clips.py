"""Predicts the memory of a video VAE's call from its measured turns.

Tokens would mislead. A VAE computes a few frames, a tile or a sample at a time, so a smaller call
may need as much memory as a larger one.
"""

from __future__ import annotations

import math
from collections.abc import Hashable
from typing import NamedTuple

_CLIPS_KEPT = 256
_PIXEL_ELEMENTS = 2048  # that an image needs at most: 8 tensors of 256 channels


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
