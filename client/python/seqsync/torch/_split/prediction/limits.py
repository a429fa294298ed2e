"""Learns from the turns of a module what its whole calls would need.

`over_share` compares a call with a rank's share of a turn. That depends on sizes alone, and not on
free memory. So a run repeats, and that rule never raises the peak. A resumed run begins without any
share, and so needs no more memory than the first.
"""

from __future__ import annotations

import itertools
import math
import weakref
from collections import deque
from collections.abc import Hashable, Iterator, Sequence

from torch import nn

from seqsync.torch._internals import tree
from seqsync.torch._models.call.cost import AssumedTransformer
from seqsync.torch._models.explain.record import RecordedCall
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.reporting.footprint import Footprint
from seqsync.torch._split.decision.fitting import WholeNeed
from seqsync.torch._split.prediction.demand import (
    FEATURE_BYTES,
    LOGIT_BYTES,
    MASK_BYTES,
    SCORE_BYTES,
    AttentionBytes,
    Demand,
    WeightBytes,
    heads_like,
)
from seqsync.torch._split.prediction.measured import Integers, Measured, Nearest, nearest_of
from seqsync.torch._split.prediction.tokens import Shape, Sizes, TokenCounts, has_counted_prompt

_POSITIONS = 8  # later calls before one backward pass count as the last of these
_KINDS_KEPT = 64
_TURNS_KEPT = 64  # of a kind, such as the longest clip and the one with the largest frames

_events = itertools.count(1)  # orders the first calls and the turns of all modules


class Limits:
    """Learns from the split calls of one module how large a whole call may be.

    A call's `position` is the number of the model's calls that await their backward pass. Each has
    its own share, since their activations add up.

    Each `kind` of call has its own measured turns. One module may encode or decode as a flag says,
    and needs more once its layers are unfrozen.
    """

    def __init__(self, module: nn.Module) -> None:
        self.transformer = AssumedTransformer.like(module)
        self.token_share = 1.0  # of its tokens that reach the layers, as after a speech frontend
        self.operators = 0  # the most that a forward pass has run on sharded tensors
        self.exceeds_estimate: bool | None = None  # as a whole call with a cache has shown
        self.trained_weights = 0  # their number in the latest measured turn
        self.caches: weakref.WeakSet[object] = weakref.WeakSet()  # in the outputs of its turns
        self.keeps_cache = False  # the script has had one of them during a backward pass
        self.integers = Integers()
        self._kinds: dict[Hashable, deque[Measured]] = {}
        self._counts = TokenCounts()
        self._shares = [0.0] * (_POSITIONS + 1)  # in tokens, of the largest calls
        self._head: tuple[int, int] | None = None  # the classes and the width of deferred logits
        self._pair_cost = 0.0  # the memory of a pair of tokens, over that of a token
        self._attention = AttentionBytes()
        self._is_compiled = False
        self._first_call = next(_events)
        self._latest_turn = 0

    def add(
        self,
        kind: Hashable,
        shape: Shape,
        call: SplitCall,
        position: int,
        may_skip_padding: bool,
        ranks: int,
    ) -> None:
        """Notes the tokens of a split `call` and its `shape`. The largest group has `ranks`."""
        self._latest_turn = next(_events)
        self.operators = max(self.operators, call.operators)
        attended = max(call.attended_tokens, default=0)
        # Only planned attention shows how many tokens come of pixels. Without it, the counted ones
        # may be a small part of the call, such as a detector's queries.
        are_unknown = call.has_split_pixels and attended <= call.group.size
        first = 0 if are_unknown else call.first_tokens
        is_exact = attended > call.group.size and not call.has_skipped_padding
        if not (is_exact and has_counted_prompt(shape.sizes, first, attended)):
            self._counts.add(shape.sizes, first, call.attended_tokens, call.group.size)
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
        for width, layer in _bytes_of_attention(call):
            self._attention = AttentionBytes(*map(max, self._attention, layer))
            # `over_share` also judges calls with other arguments, which may need a mask.
            of_pair = layer.of_pair or (MASK_BYTES if call.needless_masks else 0)
            self._pair_cost = max(self._pair_cost, of_pair / (FEATURE_BYTES * width))
        self._is_compiled |= bool(call.graphs)
        for turn in self.turns_of(kind, shape):
            turn.note_tokens(shape, _counted_tokens(call))

    def tokens_of(self, sizes: Sizes, call: SplitCall) -> float:
        """Returns the tokens of a split `call`, or a prediction if its attention hides them."""
        if max(call.attended_tokens, default=0) > call.group.size:
            return _counted_tokens(call)
        return self.predict(sizes)

    def turns_of(self, kind: Hashable, shape: Shape) -> Sequence[Measured]:
        return self._kinds.get((kind, shape.flags), ())

    def demands(self) -> list[Demand]:
        return [x.demand for turns in self._kinds.values() for x in turns if x.demand]

    def nearest(self, kind: Hashable, shape: Shape, tokens: float) -> Nearest:
        """Finds the measured turn that gives the lowest bound for a call of so many `tokens`."""
        if (kind, shape.flags) in self._kinds and math.isinf(tokens):
            return Nearest(None, tokens, True, False, False)  # No further turn would predict it.
        return nearest_of(self.turns_of(kind, shape), shape, tokens)

    def nearest_of_each_kind(self, shape: Shape, tokens: float) -> list[Nearest]:
        """It leaves out a kind that lacks one of the call's inputs."""
        found = (nearest_of(turns, shape, tokens) for turns in self._kinds.values())
        return [x for x in found if x.demand and math.isfinite(tokens)]

    def add_memory(self, kind: Hashable, shape: Shape, call: RecordedCall, allocated: int) -> bool:
        """Follows `add` for a turn that was worth measuring, and has kept `allocated` bytes.

        It returns False if the turn has hidden its memory.
        """
        key = kind, shape.flags
        turns = self._kinds[key] = self._kinds.pop(key, deque(maxlen=_TURNS_KEPT))
        if len(self._kinds) > _KINDS_KEPT:
            del self._kinds[next(iter(self._kinds))]
        earlier = turns[-1].demand if turns else None
        if math.isinf(self.predict(shape.sizes)):
            return False
        tokens = self.tokens_of(shape.sizes, call)
        footprint = call.footprint
        demand = self._demand_of(call, footprint, shape, allocated) if footprint else None
        new = Measured(shape, tokens, _counted_tokens(call), demand, self.integers)
        for turn in turns:
            new.find_counters(turn)
        for turn in turns:
            new.note_tokens(turn.shape, turn.counted_tokens)
        turns.append(new)
        if demand and earlier and len(earlier.footprint.losses) == len(demand.footprint.losses):
            demand.script = earlier.script * demand.tokens / earlier.tokens
            demand.has_whole_logits = earlier.has_whole_logits
        return demand is not None

    def _demand_of(
        self, call: RecordedCall, footprint: Footprint, shape: Shape, allocated: int
    ) -> Demand:
        tokens = self.tokens_of(shape.sizes, call)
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
        weights = WeightBytes.of(call.context.module, uncounted)
        kv_cache = tokens * _cache_bytes_of_token(call)
        return Demand(footprint, shape, tokens, call.group.size, weights, self._attention, kv_cache)

    def is_ambiguous(self, sizes: Sizes) -> bool:
        return self._counts.is_ambiguous(sizes)

    def margin_of_count(self, footprint: Footprint, sizes: Sizes, ranks: int) -> float:
        """Returns the temporary bytes that any turn may need above its counted activations."""
        tokens = self.predict(sizes)
        shards = min(tokens * self.transformer.width * FEATURE_BYTES, footprint.whole.created)
        blocks = sum(min(x.elements, x.block_rows * x.classes) for x in footprint.losses)
        keys = footprint.whole.keys * self._attention.of_token
        return shards / ranks + keys + LOGIT_BYTES * blocks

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

    def over_share(self, shape: Shape, position: int, can_defer: bool) -> WholeNeed:
        """Returns the memory of a whole call, over that of a rank in the largest turn."""
        share = self._shares[min(position, _POSITIONS)]
        if not (share and self._counts.fit_in_each_part(shape.sizes)):
            return WholeNeed()
        tokens = self.predict(shape.sizes)
        layers = (
            tokens * (1 + self._pair_cost * tokens / shape.samples) if self._pair_cost else tokens
        )
        classes, width = self._head or (0, 1)
        logits = tokens * LOGIT_BYTES * classes / (FEATURE_BYTES * width) if classes else 0
        return WholeNeed((layers + logits) / share, layers / share if can_defer else math.inf)

    def heads_in(self, module: nn.Module) -> tuple[nn.Linear, ...]:
        """Returns the layers whose logits a whole call can defer."""
        return heads_like(module, self._head) if self._head and not self._is_compiled else ()


def _counted_tokens(call: SplitCall) -> int:
    return max([call.first_tokens, *call.attended_tokens])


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


def _bytes_of_attention(call: SplitCall) -> Iterator[tuple[int, AttentionBytes]]:
    """Yields the width of each kind of attention, and its bytes in a whole call.

    A split call replaces the dense masks of transformers, and attention that stores scores.
    """
    runtime = call.runtime
    kernels = attention_kernels(runtime.settings.module)
    is_on_gpu = runtime.device.type == "cuda"
    is_unfused = (
        runtime.jobs.has_unfused_attention if is_on_gpu else runtime.dropout.has_other_masks
    )
    for layer in runtime.jobs.layers:
        of_pair = MASK_BYTES if "sdpa" in kernels and call.needless_masks != {True} else 0
        if is_unfused or "eager" in kernels:
            of_pair = MASK_BYTES + SCORE_BYTES * layer.heads
        of_token = layer.heads * (layer.dim + layer.value_dim) * layer.dtype.itemsize
        yield layer.heads * layer.dim, AttentionBytes(of_pair, of_token)
