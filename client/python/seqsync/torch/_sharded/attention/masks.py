"""Recognizes the attention masks that the planner knows in a description or a tensor.

Models pass a tokens-by-tokens mask, but the planner needs sequences, each with a kind of mask.
`keys_of_tensor` finds the range of keys of each query, and `sequences` cuts the batch where no
range crosses:

    1 0 0 0      low 0, high 1
    1 1 0 0  ->  low 0, high 2  ->  two causal sequences of 2 tokens
    0 0 1 0      low 2, high 3
    0 0 1 1      low 2, high 4

Both steps are exact. They return None for a mask that they cannot express. A mask that is known
by its `Documents` mostly needs neither step, and so no table with an entry for every token.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils.weak import WeakIdKeyDictionary

from seqsync.torch._internals import compat
from seqsync.torch._plan.mask import AREAS_MAX, Area, Mask
from seqsync.torch._plan.runs import Array, Runs
from seqsync.torch._sharded.attention.documents import (
    Documents,
    Sequences,
    flags_of,
    mask_of,
    starts_of,
)
from seqsync.torch._sharded.call import running

_BLOCK = 1 << 21  # elements of a mask that are read at once
_IRREGULAR_MAX = 256  # sequences with a mask of their own, which keeps within the limit of areas
_MARGIN = 9000  # many models hide keys with -10,000, which bfloat16 rounds to -9,984
# Before PyTorch 2.5, a query without keys gives NaN.
GIVES_ZEROS = compat.has_version("torch", "2.5")

_recognized = WeakIdKeyDictionary()  # the latest `Keys` of each living mask


class Keys:
    """A query sees the `valid` keys from `low` up to `high`. All are [samples or 1, tokens]."""

    def __init__(self, low: Tensor, high: Tensor, valid: Tensor, gives_zeros: bool = True) -> None:
        self.low = low
        self.high = high
        self.valid = valid
        self.samples, self.tokens = low.shape
        self.gives_zeros = gives_zeros  # for a query without keys
        self.margin = math.inf  # by which the mask lowers the scores of all other keys, at least

    @staticmethod
    def plain(tokens: int, causal: bool) -> Keys:
        """Returns the keys of full or causal attention without padding."""
        tokens = max(tokens, 1)  # empty attention is never planned
        return DocumentKeys(Documents.unpacked(tokens, causal, Runs([1], [tokens])))

    def with_zeros(self) -> Keys:
        """Returns the same keys, where a query without any gives zeros."""
        return Keys(self.low, self.high, self.valid)

    def valid_flags(self, samples: int) -> Runs:
        return flags_of(self.valid.expand(samples, -1))

    def is_causal(self) -> bool:
        """Returns whether no range reaches beyond its query."""
        return bool((self.high <= torch.arange(1, self.tokens + 1, device="cpu")).all())

    def pairs(self, samples: int) -> int:
        """Returns roughly the number of pairs of a query and a key that it sees."""
        return int((self.high - self.low).expand(samples, -1).sum())

    def equals(self, other: Keys) -> bool:
        return self is other or (
            self.margin == other.margin
            and self.gives_zeros == other.gives_zeros
            and torch.equal(self.low, other.low)
            and torch.equal(self.high, other.high)
            and torch.equal(self.valid, other.valid)
        )

    def count(self, samples: int) -> Tensor:
        """Returns how many keys each query sees."""
        valid_before = F.pad(self.valid.cumsum(1), (1, 0)).expand(samples, -1)
        before_low = valid_before.gather(1, self.low.expand(samples, -1))
        before_high = valid_before.gather(1, self.high.expand(samples, -1))
        return before_high - before_low

    def has_any(self, samples: int) -> Tensor:
        """Whether each query sees a key."""
        return self.count(samples) > 0


class DocumentKeys(Keys):
    """Keys whose tables are built only if something reads them."""

    def __init__(self, documents: Documents, gives_zeros: bool = True) -> None:
        self.documents = documents
        self.samples = documents.samples
        self.tokens = documents.tokens
        self.gives_zeros = gives_zeros
        self.margin = math.inf

    def with_zeros(self) -> Keys:
        return DocumentKeys(self.documents)

    def valid_flags(self, samples: int) -> Runs:
        return self.documents.expand(samples).valid

    def is_causal(self) -> bool:
        return self.documents.right == 0 or int(self.documents.lengths.max()) == 1

    def pairs(self, samples: int) -> int:
        return self.documents.expand(samples).pairs()

    @functools.cached_property
    @compat.unrecorded
    def valid(self) -> Tensor:  # type: ignore[override]
        return mask_of(self.documents.valid, self.tokens)

    @functools.cached_property
    @compat.unrecorded
    def low(self) -> Tensor:  # type: ignore[override]
        start = self._for_each_token(self.documents.starts % self.tokens)
        return start.maximum(torch.arange(self.tokens, device="cpu") - self.documents.left)

    @functools.cached_property
    @compat.unrecorded
    def high(self) -> Tensor:  # type: ignore[override]
        documents = self.documents
        end = self._for_each_token(documents.starts % self.tokens + documents.lengths)
        high = end.minimum(torch.arange(self.tokens, device="cpu") + documents.right + 1)
        return high if documents.padding_has_keys else high.where(self.valid, self.low)

    def _for_each_token(self, by_document: Array) -> Tensor:
        return torch.from_numpy(by_document.repeat(self.documents.lengths)).view(-1, self.tokens)


class MaskInfo(NamedTuple):
    """What is known of a mask that has not been built."""

    keys: Callable[[], Keys | None]
    is_bool: bool  # after a conversion between bool and float, it means something else
    copies: int = 1  # that one process builds, such as one for each head


def keys_in_documents(is_start: Tensor, valid: Tensor, left: int, right: int) -> Keys:
    """Returns the keys in each token's document, at most `left` before it and `right` after it.

    The masks are [samples, tokens]. Padded queries, which are not `valid`, see no key.
    """
    _, tokens = is_start.shape
    starts = starts_of(is_start[:, 1:])
    flags = flags_of(valid.expand_as(is_start))
    return DocumentKeys(Documents(tokens, starts, left, right, flags, padding_has_keys=False))


def keys_of_rows(
    rows: Callable[[int, int], Tensor], samples: int, queries: int, tokens: int, gives_zeros: bool
) -> Keys | None:
    """Returns the keys of a boolean mask, which is read in blocks.

    `rows(first, end)` gives [samples, queries, keys] of it for a range of queries.
    """
    step = max(1, _BLOCK // (samples * tokens))
    ranges = []
    valid = None  # whether any query sees a key
    for first in range(0, queries, step):
        block = rows(first, min(first + step, queries)).view(torch.uint8)
        count = block.sum(-1, dtype=torch.int32)
        low = block.argmax(-1)
        high = tokens - block.flip(-1).argmax(-1)
        ranges.append(torch.stack([low, high, count]))
        valid = block.amax(1) if valid is None else valid | block.amax(1)
    assert valid is not None
    low, high, count = torch.cat(ranges, -1).cpu().expand(-1, -1, tokens)
    high = high.where(count > 0, low)
    keys = Keys(low, high, valid.cpu().bool(), gives_zeros)
    # The counts differ if the mask hides a valid key inside the range of some query.
    return keys if torch.equal(keys.count(len(count)), count) else None


@compat.unrecorded
def keys_of_tensor(mask: Tensor, tokens: int, padding: Tensor | None = None) -> Keys | None:
    """Returns the keys of a plain mask of `scaled_dot_product_attention`, unless it is a bias.

    With `padding`, they are those of `merge(mask, padding)`, which is only built in blocks.
    """
    if mask.requires_grad or mask.ndim > 4 or mask.shape[-1:] != (tokens,):
        return None
    base = compat.base_of(mask)
    mask = _unexpanded(mask[(None,) * (4 - mask.ndim)])
    recognize = functools.partial(_recognize, mask, tokens, padding)
    tensors = [mask] if padding is None else [mask, padding]
    call = running.call
    keys = call.readings.read("attention mask", tensors, recognize) if call else recognize()
    if keys is None:
        return None
    known: Keys | None = _recognized.get(base)
    if known is not None and known.equals(keys):  # layers that share a mask share their plan
        return known
    _recognized[base] = keys
    return keys


def excludes(mask: Tensor) -> Tensor:
    """Returns where an additive mask hides a key. A large score can outweigh any higher value."""
    return mask <= torch.finfo(mask.dtype).min


def merge(mask: Tensor, padding: Tensor) -> Tensor:
    """Adds the masks of `nn.MultiheadAttention`, where True hides a key.

    `padding` is additive, and [samples, 1, 1, keys].
    """
    if mask.dtype == torch.bool:
        return torch.where(mask, -math.inf, padding)
    return mask + padding


def _unexpanded(mask: Tensor) -> Tensor:
    for axis in (0, 1, 2):
        if mask.stride(axis) == 0:  # an expanded axis repeats its first index
            mask = mask.narrow(axis, 0, 1)
    return mask


def _recognize(mask: Tensor, tokens: int, padding: Tensor | None) -> Keys | None:
    """Returns the keys of a mask of [samples, heads, queries, keys]."""
    samples, heads, queries, _ = mask.shape
    if queries not in (1, tokens):
        return None
    is_bool = mask.dtype == torch.bool
    if not (is_bool or mask.is_floating_point()):
        return None
    if padding is not None:
        samples = len(padding)
        is_bool = False
    margin = math.inf

    def rows(first: int, end: int) -> Tensor:
        nonlocal margin
        block = mask[:, :, first:end]
        if padding is not None:
            block = merge(block, padding)
        sees = block if is_bool else block == 0
        hides_exactly = is_bool or (sees | excludes(block)).all()
        if not hides_exactly:
            if not (sees | (block < -_MARGIN)).all():
                raise _Irregular
            margin = _MARGIN
        if heads > 1 and not (sees == sees[:, :1]).all():
            raise _Irregular
        return sees[:, 0]

    try:
        rows(queries - 1, queries)  # most biases show at once
        keys = keys_of_rows(rows, samples, queries, tokens, is_bool and GIVES_ZEROS)
    except _Irregular:
        return None
    if keys is not None:
        keys.margin = margin
    return keys


class _Irregular(Exception):
    """The mask is a bias, or differs between the heads."""


def sequences(keys: Keys, computed: Tensor) -> Sequences | None:
    """Cuts a batch into sequences that do not see each other, and finds the mask of each.

    `computed` is [samples, tokens]. Other tokens are left out unless a query sees them, and so
    are tokens that neither see nor are seen.
    """
    planned = _planned_tokens(keys, computed)
    if planned is None:
        return None
    ends = _sequence_ends(planned.low, planned.high)
    lengths = ends.diff(prepend=ends.new_zeros(1))
    sizes = lengths.tolist()
    shifts = Runs.of(planned.rows - torch.arange(len(planned.rows), device="cpu"))

    # From here on, positions count from the start of each token's sequence.
    length = lengths.repeat_interleave(lengths)
    start = ends.repeat_interleave(lengths) - length
    position = torch.arange(len(start), device="cpu") - start
    low = planned.low - start
    high = planned.high - start
    if planned.valid.all():
        common = _regular_mask(position, low, high, length)
        if common:
            return Sequences(sizes, [common] * len(sizes), shifts)

    if len(sizes) > _IRREGULAR_MAX:
        return None
    masks = []
    for mask in map(_mask_of, low.split(sizes), high.split(sizes), planned.valid.split(sizes)):
        if not mask:
            return None
        masks.append(mask)
    return Sequences(sizes, masks, shifts)


class _PlannedTokens(NamedTuple):
    """The tokens of a batch that take part in attention, end to end."""

    rows: Tensor  # their indices in the flattened batch
    low: Tensor  # as in `Keys`, but as positions among these tokens
    high: Tensor
    valid: Tensor


def _planned_tokens(keys: Keys, computed: Tensor) -> _PlannedTokens | None:
    """Returns None if there are none, or if a query without keys cannot be left out."""
    samples, tokens = computed.shape
    # Most of a batch may be padding, so the tables below have no rows for it.
    valid = keys.valid.expand(samples, -1)
    sample, column = (valid | computed).nonzero(as_tuple=True)
    valid = valid[sample, column]
    computed = computed[sample, column]
    offset = sample * tokens
    rows = offset + column
    low = offset + keys.low.expand(samples, -1)[sample, column]
    high = offset + keys.high.expand(samples, -1)[sample, column]

    has_keys = torch.searchsorted(rows[valid], high) > torch.searchsorted(rows[valid], low)
    planned = valid | (computed & has_keys)
    if not planned.any() or not has_keys[planned].all():
        return None
    if not keys.gives_zeros and (computed & ~has_keys).any():
        return None
    rows = rows[planned]
    low = torch.searchsorted(rows, low[planned])
    high = torch.searchsorted(rows, high[planned])
    return _PlannedTokens(rows, low, high, valid[planned])


def _sequence_ends(low: Tensor, high: Tensor) -> Tensor:
    """Returns the boundaries between tokens across which no query sees a key."""
    boundary = torch.arange(1, len(low) + 1, device="cpu")  # after each token
    highest_before = high.cummax(0).values
    lowest_from = low.flip(0).cummin(0).values.flip(0)
    lowest_after = F.pad(lowest_from[1:], (0, 1), value=len(low))
    return boundary[(highest_before <= boundary) & (lowest_after >= boundary)]


def sequences_with_padding(keys: Keys, computed: Tensor) -> Sequences | None:
    """Returns the sequences if computed padding counts as keys, which `scores.py` then hides.

    The planner has no mask for a long window with padding, nor for very many padded samples.
    """
    if not (computed & ~keys.valid).any():
        return None
    if not keys.gives_zeros and (computed & ~keys.has_any(len(computed))).any():
        return None
    return sequences(Keys(keys.low, keys.high, keys.valid | computed, keys.gives_zeros), computed)


def _regular_mask(position: Tensor, low: Tensor, high: Tensor, length: Tensor) -> Mask | None:
    """Returns the one mask of all sequences, if it is full, causal or a window.

    Each token has its `position` in a sequence of `length` tokens.
    """
    if not low.any():
        if torch.equal(high, position + 1):
            return Mask.causal()
        if torch.equal(high, length):
            return Mask.full()
    left = int((position - low).max())
    right = int((high - 1 - position).max())
    is_window = (
        min(left, right) >= 0
        and torch.equal(low, (position - left).clamp(min=0))
        and torch.equal(high, torch.minimum(position + right + 1, length))
    )
    return Mask.window(left, right) if is_window else None


def _mask_of(low: Tensor, high: Tensor, valid: Tensor) -> Mask | None:
    """Returns the simplest mask that describes one sequence."""
    position = torch.arange(len(low), device="cpu")
    if valid.all():
        length = torch.full_like(position, len(low))
        mask = _regular_mask(position, low, high, length) or _block_mask(position, low, high)
        if mask:
            return mask
    return _rectangle_mask(position, low, high, valid)


def _block_mask(position: Tensor, low: Tensor, high: Tensor) -> Mask | None:
    """Recognizes a prefix and then equal blocks, each of which sees itself and all before it."""
    length = len(position)
    prefix = int(high[0])
    if low.any() or prefix >= length:
        return None
    size = int(high[prefix]) - prefix
    if size <= 0:
        return None
    block_end = prefix + ((position - prefix) // size + 1) * size
    expected = block_end.clamp(prefix, length).where(position >= prefix, prefix)
    return Mask.blocks(size, prefix) if torch.equal(high, expected) else None


def _rectangle_mask(position: Tensor, low: Tensor, high: Tensor, valid: Tensor) -> Mask | None:
    """Describes a mask by an area for each range of similar queries and each run of valid keys."""
    bounds = _query_bounds(position, low, high)
    valid_runs = F.pad(valid.int(), (1, 1)).diff().nonzero().view(-1, 2).tolist()
    if len(bounds) > AREAS_MAX or len(valid_runs) > AREAS_MAX:
        return None
    areas: list[Area] = []
    for first, end in itertools.pairwise(bounds):
        lowest = int(low[first])
        highest = int(high[end - 1])
        is_causal = int(high[first]) < highest
        for run_first, run_end in valid_runs:
            key_first = max(run_first, lowest)
            key_end = min(run_end, highest)
            if key_first < key_end:
                area = first, end, key_first, key_end
                areas.append((*area, "causal") if is_causal else area)
    return _rectangles(tuple(areas)) if 0 < len(areas) <= AREAS_MAX else None


def _query_bounds(position: Tensor, low: Tensor, high: Tensor) -> list[int]:
    """Cuts the queries into ranges that see the same keys, or the same up to each query itself."""
    on_diagonal = high == position + 1
    sees_ahead = high > position + 1
    joins_next = (high.diff() == 0) | (on_diagonal[1:] & on_diagonal[:-1])
    joins_next &= low.diff() == 0
    joins_next &= sees_ahead[1:] == sees_ahead[:-1]
    cuts = (~joins_next).nonzero()[:, 0] + 1
    return [0, *cuts.tolist(), len(position)]


_rectangles = functools.lru_cache(64)(Mask.rectangles)
