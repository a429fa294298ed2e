"""Recognizes the attention masks that the planner knows in a description or a tensor."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils.weak import WeakIdKeyDictionary

from seqsync.torch import _compat
from seqsync.torch._plan.mask import AREAS_MAX, Area, Mask

_BLOCK = 1 << 22  # elements of a mask that are read at once
_IRREGULAR_MAX = 256  # sequences with a mask of their own, which keeps within the limit of areas
_MARGIN = 9000  # many models hide keys with -10,000, which bfloat16 rounds to -9,984
# Before PyTorch 2.5, a query without keys gives NaN.
GIVES_ZEROS = _compat.has_version("torch", "2.5")

_recognized = WeakIdKeyDictionary()


@dataclass(frozen=True, eq=False)
class Keys:
    """A query sees the `valid` keys from `low` up to `high`. All are [samples or 1, tokens]."""

    low: Tensor
    high: Tensor
    valid: Tensor
    gives_zeros: bool = True  # for a query without keys
    margin: float = math.inf  # by which the mask lowers the scores of all other keys, at least

    @staticmethod
    def plain(tokens: int, causal: bool) -> Keys:
        ends = torch.arange(1, tokens + 1, device="cpu")[None]
        return Keys(ends * 0, ends if causal else ends * 0 + tokens, ends > 0)

    def equals(self, other: Keys) -> bool:
        if self.margin != other.margin:
            return False
        pairs = (self.low, other.low), (self.high, other.high), (self.valid, other.valid)
        return self.gives_zeros == other.gives_zeros and all(torch.equal(*pair) for pair in pairs)

    def has_any(self, samples: int) -> Tensor:
        """Whether each query sees a key."""
        seen = F.pad(self.valid.cumsum(1), (1, 0)).expand(samples, -1)
        before = seen.gather(1, self.low.expand(samples, -1))
        return seen.gather(1, self.high.expand(samples, -1)) > before


class MaskInfo(NamedTuple):
    """What is known of a mask that has not been built."""

    keys: Callable[[], Keys | None]
    is_bool: bool  # after a conversion between bool and float, it means something else


class Sequences(NamedTuple):
    lengths: list[int]
    masks: list[Mask]
    rows: Tensor  # the index in the flattened batch of each of their tokens


def of_rows(
    rows: Callable[[int, int], Tensor], samples: int, queries: int, tokens: int, gives_zeros: bool
) -> Keys | None:
    """From a boolean mask. `rows(first, end)` gives [samples, queries, keys] of it."""
    step, found, valid = max(1, _BLOCK // (samples * tokens)), [], None
    for first in range(0, queries, step):
        block = rows(first, min(first + step, queries)).view(torch.uint8)
        count = block.sum(-1, dtype=torch.int32)
        found.append(torch.stack([block.argmax(-1), tokens - block.flip(-1).argmax(-1), count]))
        valid = block.amax(1) if valid is None else valid | block.amax(1)
    assert valid is not None
    low, high, count = torch.cat(found, -1).cpu().expand(-1, -1, tokens)
    high, valid = high.where(count > 0, low), valid.cpu().bool()
    seen = F.pad(valid.cumsum(1), (1, 0))
    is_exact = torch.equal(seen.gather(1, high) - seen.gather(1, low), count)
    return Keys(low, high, valid, gives_zeros) if is_exact else None


@_compat.unrecorded
def of_tensor(mask: Tensor, tokens: int) -> Keys | None:
    """From the plain mask of `scaled_dot_product_attention`, unless it is a bias."""
    if mask.requires_grad or mask.ndim > 4 or mask.shape[-1:] != (tokens,):
        return None
    # Nothing tells of a write through `.data` or NumPy, so each use reads the mask.
    keys = _recognize(mask[(None,) * (4 - mask.ndim)], tokens)
    if keys is None:
        return None
    base = _compat.base_of(mask)
    known: Keys | None = _recognized.get(base)
    if known is not None and known.equals(keys):  # layers that share a mask share their plan
        return known
    _recognized[base] = keys
    return keys


def excludes(mask: Tensor) -> Tensor:
    """Where an additive mask hides a key. A large score can outweigh any higher value."""
    return mask <= torch.finfo(mask.dtype).min


def _recognize(mask: Tensor, tokens: int) -> Keys | None:
    for axis in (0, 1, 2):
        mask = mask.narrow(axis, 0, 1) if mask.stride(axis) == 0 else mask
    if mask.shape[2] not in (1, tokens):
        return None
    is_bool = mask.dtype == torch.bool
    if not (is_bool or mask.is_floating_point()):
        return None
    margin = math.inf

    def rows(first: int, end: int) -> Tensor:
        nonlocal margin
        block = mask[:, :, first:end]
        sees = block if is_bool else block == 0
        if not (is_bool or (sees | excludes(block)).all()):
            if not (sees | (block < -_MARGIN)).all():
                raise _Irregular
            margin = _MARGIN
        if sees.shape[1] > 1 and not (sees == sees[:, :1]).all():
            raise _Irregular
        return sees[:, 0]

    try:
        rows(mask.shape[2] - 1, mask.shape[2])  # most biases show at once
        keys = of_rows(rows, len(mask), mask.shape[2], tokens, is_bool and GIVES_ZEROS)
    except _Irregular:
        return None
    return keys and replace(keys, margin=margin)


class _Irregular(Exception):
    pass


def sequences(keys: Keys, computed: Tensor) -> Sequences | None:
    """Cuts a batch into sequences that do not see each other, and finds the mask of each.

    `computed` is [samples, tokens]. Other tokens are left out unless a query sees them, and so
    are tokens that neither see nor are seen.
    """
    samples, tokens = computed.shape
    # Most of a batch may be padding, so the tables below have no rows for it.
    valid = keys.valid.expand(samples, -1)
    at = sample, column = (valid | computed).nonzero(as_tuple=True)
    rows, valid, computed = sample * tokens + column, valid[at], computed[at]
    low, high = (x.expand(samples, -1)[at] + sample * tokens for x in (keys.low, keys.high))
    sees = torch.searchsorted(rows[valid], high) > torch.searchsorted(rows[valid], low)
    planned = valid | (computed & sees)
    if not planned.any() or (not keys.gives_zeros and (computed & ~sees).any()):
        return None
    if not sees[planned].all():
        return None
    rows, valid = rows[planned], valid[planned]
    low, high = (torch.searchsorted(rows, x[planned]) for x in (low, high))
    token = torch.arange(len(rows), device="cpu")
    after = high.cummax(0).values <= token + 1
    before = F.pad(low.flip(0).cummin(0).values.flip(0)[1:], (0, 1), value=len(rows)) > token
    ends = (after & before).nonzero()[:, 0] + 1
    lengths = ends.diff(prepend=ends.new_zeros(1))
    end = ends.repeat_interleave(lengths)
    start = end - lengths.repeat_interleave(lengths)
    if valid.all() and (mask := _regular(token - start, low - start, high - start, end - start)):
        return Sequences(lengths.tolist(), [mask] * len(lengths), rows)
    if len(lengths) > _IRREGULAR_MAX:
        return None
    columns = (x.split(lengths.tolist()) for x in (low - start, high - start, valid))
    masks = list(itertools.takewhile(bool, map(_mask, *columns)))
    return Sequences(lengths.tolist(), masks, rows) if len(masks) == len(lengths) else None  # type: ignore[arg-type]


def sequences_with_padding(keys: Keys, computed: Tensor) -> Sequences | None:
    """The sequences if computed padding counts as keys, which attention must hide in another way.

    The planner has no mask for a long window with padding, nor for very many padded samples.
    """
    if not (computed & ~keys.valid).any():
        return None
    if not keys.gives_zeros and (computed & ~keys.has_any(len(computed))).any():
        return None
    return sequences(replace(keys, valid=keys.valid | computed), computed)


def _regular(token: Tensor, low: Tensor, high: Tensor, end: Tensor) -> Mask | None:
    """The one mask of all sequences, if it is full, causal or a window."""
    if not low.any() and torch.equal(high, token + 1):
        return Mask.causal()
    if not low.any() and torch.equal(high, end):
        return Mask.full()
    left, right = int((token - low).max()), int((high - 1 - token).max())
    if min(left, right) >= 0 and torch.equal(low, (token - left).clamp(min=0)):
        if torch.equal(high, torch.minimum(token + right + 1, end)):
            return Mask.window(left, right)
    return None


def _mask(low: Tensor, high: Tensor, valid: Tensor) -> Mask | None:
    """The mask of one sequence."""
    length = len(low)
    token = torch.arange(length, device="cpu")
    if valid.all() and (mask := _regular(token, low, high, token * 0 + length)):
        return mask
    prefix = int(high[0])
    if (
        valid.all()
        and not low.any()
        and prefix < length
        and (size := int(high[prefix]) - prefix) > 0
    ):
        blocks = prefix + ((token - prefix) // size + 1) * size
        if torch.equal(high, blocks.clamp(prefix, length).where(token >= prefix, prefix)):
            return Mask.blocks(size, prefix)
    # A range of queries sees the same keys, or the same keys up to each query itself.
    diagonal, ahead = high == token + 1, high > token + 1
    joins = (high.diff() == 0) | (diagonal[1:] & diagonal[:-1])
    joins &= (low.diff() == 0) & (ahead[1:] == ahead[:-1])
    bounds = [0, *((~joins).nonzero()[:, 0] + 1).tolist(), length]
    runs = F.pad(valid.int(), (1, 1)).diff().nonzero().view(-1, 2).tolist()
    if len(bounds) > AREAS_MAX or len(runs) > AREAS_MAX:
        return None
    areas: list[Area] = []
    for first, end in itertools.pairwise(bounds):
        least, most, is_causal = int(low[first]), int(high[end - 1]), high[first] < high[end - 1]
        for k0, k1 in ((max(a, least), min(b, most)) for a, b in runs):
            if k0 < k1:
                areas.append((first, end, k0, k1, "causal") if is_causal else (first, end, k0, k1))
    return _rectangles(tuple(areas)) if 0 < len(areas) <= AREAS_MAX else None


_rectangles = functools.lru_cache(64)(Mask.rectangles)
