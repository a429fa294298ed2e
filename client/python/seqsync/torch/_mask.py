"""Attention masks, described by a few numbers and never stored as a matrix."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from seqsync import _c


@dataclass(frozen=True)
class Mask:
    """The keys of its own sequence that a query sees. Build one with the class methods."""

    kind: int
    first: int = 0
    second: int = 0
    areas: tuple[tuple[int, int, int, int], ...] = ()

    @classmethod
    def full(cls) -> Mask:
        """All keys."""
        return cls(_c.MASK_FULL)

    @classmethod
    def causal(cls) -> Mask:
        """The keys at or before the query."""
        return cls(_c.MASK_CAUSAL)

    @classmethod
    def window(cls, left: int, right: int = 0) -> Mask:
        """The keys from `left` tokens before the query to `right` tokens after it."""
        return cls(_c.MASK_WINDOW, min(left, _c.TOKENS_MAX), min(right, _c.TOKENS_MAX))

    @classmethod
    def blocks(cls, size: int, prefix: int = 0) -> Mask:
        """Block-causal: a prefix, then blocks of `size` tokens that see themselves and all before.

        `blocks(1, prefix)` is the mask of a prefix language model.
        """
        return cls(_c.MASK_BLOCKS, prefix, size)

    @classmethod
    def frames(cls, size: int) -> Mask:
        """Spatial attention: the keys of the query's own frame of `size` tokens."""
        return cls(_c.MASK_SPATIAL, 0, size)

    @classmethod
    def rectangles(cls, areas: Iterable[tuple[int, int, int, int]]) -> Mask:
        """Disjoint areas (query start, query end, key start, key end). Ends are exclusive."""
        ordered = tuple(sorted(areas, key=lambda area: (area[0], area[2])))
        return cls(_c.MASK_RECTANGLES, 0, len(ordered), ordered)
