"""Learns from the turns of a module how large its whole calls may be.

`fit` asks whether a call needs no more memory than a share of a turn has needed. That depends on
sizes alone, and not on free memory. So a run repeats, and the peak never rises.
A resumed run begins again without any share, and so needs no more memory than the first.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Hashable, Iterator
from typing import NamedTuple

import torch
from torch import nn

from seqsync.torch._internals import tree
from seqsync.torch._models.cost import AssumedTransformer
from seqsync.torch._models.record import RecordedCall
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall
from seqsync.torch._sharded.reporting.footprint import Footprint
from seqsync.torch._split.short import head
from seqsync.torch._split.short.demand import LOGIT_BYTES, Demand, Scale, WeightBytes
from seqsync.torch._split.short.tokens import Sizes, TokenCounts

# Bytes at the peak. A turn has only the first kind, but a whole call may have all.
FEATURE_BYTES = 64  # for a token and a feature: the least that a layer's backward pass needs
_BIAS_BYTES = 2  # for a pair of tokens: what PyTorch makes of a flag in a mask
_MASK_BYTES = 1 + _BIAS_BYTES
SCORE_BYTES = 12  # for a pair and a head: the score, its softmax and a gradient
_POSITIONS = 8  # later calls before one backward pass count as the last of these
_LONGER = 1.5  # times the tokens of the measured turn, from which on another one is measured
_REACH = 4  # likewise, up to which memory is predicted
_KINDS_KEPT = 64

_events = itertools.count(1)  # orders the first calls and the turns of all modules


class Fit(NamedTuple):
    """Says how many tokens a rank expects of its call, and whether that can run whole."""

    tokens: float
    fits_whole: bool
    defers_logits: bool = False  # or else it would not fit
    may_fail: bool = False  # and must then take a turn after all
    least_ranks: int = 0  # of its turn; 0 stands for the largest group


@dataclasses.dataclass
class _Measured:
    """Describes the longest measured turn of one kind of call."""

    tokens: float = 0
    demand: Demand | None = None  # unless that turn has hidden its memory


class Limits:
    """Learns from the split calls of one module how large a whole call may be.

    A call's `position` is the number of the model's calls that await their backward pass. Each has
    its own share, since their activations add up.
    """

    def __init__(self, module: nn.Module) -> None:
        self.transformer = AssumedTransformer.like(module)
        self.token_share = 1.0  # of its tokens that reach the layers, as after a speech frontend
        self.exceeds_estimate: bool | None = None  # as a whole call with a cache has shown
        self.trained_weights = 0  # their number in the latest measured turn
        self.kinds: dict[Hashable, _Measured] = {}  # see `select`
        self._selected = _Measured()
        self._counts = TokenCounts()
        self._shares = [0.0] * (_POSITIONS + 1)  # in tokens, of the largest calls
        self._head: tuple[int, int] | None = None  # the classes and the width of deferred logits
        self._pair_cost = 0.0  # the memory of a pair of tokens, over that of a token
        self._pair_bytes = 0
        self._kv_bytes = 0  # of a token in one layer, with K/V for each head of queries
        self._is_compiled = False
        self._first_call = next(_events)
        self._latest_turn = 0

    def add(
        self, sizes: Sizes, call: SplitCall, position: int, may_skip_padding: bool, ranks: int
    ) -> None:
        """Notes the tokens of a split `call` and its `sizes`. The largest group has `ranks`."""
        self._latest_turn = next(_events)
        attended = max(call.attended_tokens, default=0)
        # Only planned attention shows how many tokens come of pixels. Without it, the counted ones
        # may be a small part of the call, such as a detector's queries.
        are_unknown = call.has_split_pixels and attended <= call.group.size
        first = 0 if are_unknown else call.first_tokens
        self._counts.add(sizes, first, call.attended_tokens, call.group.size)
        if first and call.group.size == ranks and not call.has_skipped_padding:
            computed = call.flops.total() / (2 * max(self.transformer.weights, 1))
            self.token_share = min(max(attended, computed) / first, 1) or 1
        may_skip_padding |= call.has_skipped_padding
        tokens = attended if may_skip_padding else max(attended, first)
        share = tokens / ranks
        # A whole call has no tiles, so its layers need the memory of all its tokens.
        share = min(share, call.runtime.tile_tokens or share)
        position = min(position, _POSITIONS)
        self._shares[position] = max(self._shares[position], share)
        self._head = self._head or call.deferred_head
        for width, pair_bytes in _bytes_of_pairs(call):
            self._pair_bytes = max(self._pair_bytes, pair_bytes)
            self._pair_cost = max(self._pair_cost, pair_bytes / (FEATURE_BYTES * width))
        for layer in call.runtime.jobs.layers:
            nbytes = layer.heads * (layer.dim + layer.value_dim) * layer.dtype.itemsize
            self._kv_bytes = max(self._kv_bytes, nbytes)
        self._is_compiled |= bool(call.graphs)

    def select(self, kind: Hashable) -> None:
        """Has the following methods measure and predict this kind of call.

        One module may encode or decode as a flag says, and needs more once its layers are unfrozen.
        """
        self._selected = self.kinds[kind] = self.kinds.pop(kind, _Measured())
        if len(self.kinds) > _KINDS_KEPT:
            del self.kinds[next(iter(self.kinds))]

    @property
    def demand(self) -> Demand | None:
        return self._selected.demand

    def measured_kinds(self) -> Iterator[Demand]:
        """Selects each kind that has a demand, one after the other."""
        for measured in self.kinds.values():
            if measured.demand:
                self._selected = measured
                yield measured.demand

    def needs_measuring(self, sizes: Sizes) -> bool:
        return self.equivalent(sizes, self.predict(sizes)) > _REACH * self._selected.tokens

    def is_worth_measuring(self, sizes: Sizes) -> bool:
        return self.equivalent(sizes, self.predict(sizes)) > _LONGER * self._selected.tokens

    def add_memory(self, sizes: Sizes, samples: int, call: RecordedCall, allocated: int) -> None:
        """Follows `add` for a turn that was worth measuring, and has kept `allocated` bytes."""
        tokens = self._selected.tokens = self.predict(sizes)
        footprint = call.footprint
        if footprint is None or math.isinf(tokens):
            return
        has_attention = max(call.attended_tokens, default=0) > call.group.size
        if has_attention:
            tokens = min(tokens, max(call.first_tokens, *call.attended_tokens))
        whole = footprint.whole
        if call.graphs:  # whose inner tensors nothing has seen
            hidden = tokens * self.transformer.width * FEATURE_BYTES / 4
            whole.largest_tensor = max(whole.largest_tensor, hidden)
            whole.largest_gradient = max(whole.largest_gradient, hidden)
        counted = (footprint.saved + footprint.other).kept - footprint.freed
        uncounted = max(allocated - counted - sum(x.copied_bytes for x in footprint.losses), 0)
        if footprint.is_partial:  # These bytes may be copies of weights, or hidden activations.
            whole.kept += uncounted * call.group.size
        self.trained_weights = count_trained(call.context.module)
        earlier = self.demand
        demand = self._selected.demand = Demand(
            footprint,
            sizes,
            tokens,
            samples,
            call.group.size,
            WeightBytes.of(call.context.module, uncounted),
            kv_cache=tokens * _cache_bytes_of_token(call),
            may_store_scores=not has_attention or self._pair_bytes > _MASK_BYTES,
        )
        if earlier and len(earlier.footprint.losses) == len(footprint.losses):
            demand.script = earlier.script * tokens / earlier.tokens
            demand.has_whole_logits = earlier.has_whole_logits

    def equivalent(self, sizes: Sizes, tokens: float) -> float:
        """Returns the tokens of a call that is like the measured one, and in no part smaller.

        A long text beside a short video has few tokens, and may still need the most memory.
        """
        if self.demand is None:
            return tokens
        growth = self._counts.growth_of_parts(sizes, self.demand.sizes)
        return max(tokens, growth * self.demand.tokens)

    def can_predict(self, sizes: Sizes, tokens: float) -> bool:
        """Returns whether a call is near enough to the measured turn for the next two methods."""
        demand = self.demand
        if torch.is_grad_enabled() and self._counts.is_ambiguous(sizes):
            return False  # Its batches would look equal, and never be balanced.
        return demand is not None and self.equivalent(sizes, tokens) <= _REACH * demand.tokens

    def bytes_of_whole(self, tokens: float, samples: int, defers_logits: bool) -> float:
        """Counts a dense mask wherever padding would need one, since no shape shows padding."""
        assert self.demand
        scale = self._scale(tokens, samples)
        pairs = tokens**2 / samples if self._pair_bytes else 0
        repeated = tokens * self._kv_bytes if self._pair_bytes else 0
        whole = self.demand.footprint.whole
        if self._pair_bytes == _MASK_BYTES and whole.pairs:  # A vision tower has no mask.
            pairs = whole.pairs * scale.tokens**2 * self.demand.samples / samples
            repeated = whole.keys * scale.tokens * self._kv_bytes
        attention = self._pair_bytes * pairs + repeated
        if not torch.is_grad_enabled():
            return self.demand.without_gradients(scale, defers_logits, attention)
        # All layers share the flags, but each one without a checkpoint saves its own bias and K/V.
        masks = pairs + whole.saved_attentions * (_BIAS_BYTES * pairs + repeated)
        attention += repeated - pairs  # with the gradients of K/V, and without the flags
        return self.demand.with_gradients(scale, 1, defers_logits, attention, masks)

    def bytes_of_turn(self, tokens: float, samples: int, ranks: int) -> float:
        """Counts K/V of all tokens, which a rank may receive."""
        assert self.demand
        scale = self._scale(tokens, samples)
        return self.demand.with_gradients(scale, ranks, True, tokens * self._kv_bytes)

    def margin_of_count(self, footprint: Footprint, sizes: Sizes, ranks: int) -> float:
        """Returns the temporary bytes that any turn may need above its counted activations."""
        tokens = self.predict(sizes)
        shards = min(tokens * self.transformer.width * FEATURE_BYTES, footprint.whole.created)
        blocks = sum(min(x.elements, x.block_rows * x.classes) for x in footprint.losses)
        return shards / ranks + footprint.whole.keys * self._kv_bytes + LOGIT_BYTES * blocks

    def _scale(self, tokens: float, samples: int) -> Scale:
        """Later turns may have shown that the measured one had fewer tokens than it seemed."""
        assert self.demand
        ratio = tokens / min(self.demand.tokens, self.predict(self.demand.sizes))
        length = max(ratio * self.demand.samples / samples, 1)
        if self.demand.samples >= MIN_TOKENS:  # So long a first axis may be that of the tokens.
            length = max(length, samples / self.demand.samples)
        return Scale(ratio, length)

    @property
    def has_turns(self) -> bool:
        return any(self._shares)

    def trains_beside(self, other: Limits) -> bool:
        """Returns whether this module has had a turn since the first call of the `other`."""
        return self._latest_turn > other._first_call

    def activations(self, tokens: float) -> float:
        """Returns a number that is roughly proportional to the memory of so many tokens."""
        parameters, width = self.transformer
        return tokens * parameters / width

    def largest_activations(self) -> float:
        """Returns `activations` for this rank's share of the largest turn."""
        return self.activations(max(self._shares))

    def predict(self, sizes: Sizes) -> float:
        """Returns the most tokens that a call with inputs of these `sizes` may have."""
        return self._counts.predict(sizes)

    def known_tokens(self, sizes: Sizes) -> int:
        """Returns a call's tokens as far as turns or unambiguous shapes show them, or else 0."""
        if self.has_turns and math.isfinite(tokens := self.predict(sizes)):
            return round(tokens)
        tensors = [size for size in sizes.values() if size.rows]
        rows = max((size.rows for size in tensors), default=0)
        return rows if all(size.most_tokens <= rows for size in tensors) else 0

    def fit(self, sizes: Sizes, samples: int, position: int, can_defer: bool) -> Fit:
        """Decides whether a call fits whole, if necessary with its logits in blocks."""
        tokens = self.predict(sizes)
        share = self._shares[min(position, _POSITIONS)]
        needed = tokens * (1 + self._pair_cost * tokens / samples)
        if not (needed <= share and self._counts.fit_in_each_part(sizes)):
            return Fit(tokens, False)
        classes, width = self._head or (0, 1)
        if needed + tokens * LOGIT_BYTES * classes / (FEATURE_BYTES * width) <= share:
            return Fit(tokens, True)
        return Fit(tokens, can_defer, can_defer)

    def heads_in(self, module: nn.Module) -> tuple[nn.Linear, ...]:
        """Returns the layers whose logits a whole call can defer."""
        return head.layers_like(module, self._head) if self._head and not self._is_compiled else ()


def _cache_bytes_of_token(call: SplitCall) -> int:
    """A model of transformers returns a KV cache in eval mode, also if nobody asks for it."""
    configs = (getattr(x, "config", None) for x in tree.modules(call.context.module))
    if not any(getattr(config, "use_cache", False) for config in configs):
        return 0
    layers = call.runtime.jobs.layers.items()
    return sum(n * x.kv_heads * (x.dim + x.value_dim) * x.dtype.itemsize for x, n in layers)


def count_trained(model: nn.Module) -> int:
    return sum(p.requires_grad for p in tree.parameters(model))


def attention_kernels(module: nn.Module) -> set[str | None]:
    """Returns those that the configurations of transformers choose."""
    configs = (getattr(x, "config", None) for x in tree.modules(module))
    return {getattr(config, "_attn_implementation", None) for config in configs}


def _bytes_of_pairs(call: SplitCall) -> Iterator[tuple[int, int]]:
    """Yields the width of each kind of attention, and its bytes for a pair in a whole call.

    A split call replaces the dense masks of transformers, and attention that stores scores.
    """
    runtime = call.runtime
    kernels = attention_kernels(runtime.settings.module)
    for layer in runtime.jobs.layers:
        if runtime.device.type == "cuda":  # PyTorch has no fused kernel for these
            is_grouped_in_float32 = layer.dtype == torch.float32 and layer.kv_heads < layer.heads
            is_unfused = is_grouped_in_float32 or layer.dtype == torch.float64
        else:
            is_unfused = runtime.dropout.has_other_masks
        pair_bytes = _MASK_BYTES if "sdpa" in kernels else 0
        if is_unfused or "eager" in kernels:
            pair_bytes = _MASK_BYTES + SCORE_BYTES * layer.heads
        yield layer.heads * layer.dim, pair_bytes
