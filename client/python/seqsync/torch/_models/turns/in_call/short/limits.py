"""Decides whether a call fits whole: whether it needs no more memory than a share has needed.

The rule depends on sizes alone, and not on free memory. So a run repeats, and the peak never rises.
A resumed run begins again without any share, and so needs no more memory than the first.
"""

from __future__ import annotations

from typing import NamedTuple

from torch import nn

from seqsync.torch._models.separate.cost import AssumedTransformer
from seqsync.torch._models.turns.in_call.short import head
from seqsync.torch._models.turns.in_call.short.tokens import Sizes, TokenCounts
from seqsync.torch._sharded.call import SplitCall

# The bytes of a token at the peak, for each class and for each feature of the model's width.
_LOGIT_BYTES = 14  # in 16 bits, and in float32 for the log-softmax and two gradients
_FEATURE_BYTES = 64  # the least that one layer's backward pass needs


class Fit(NamedTuple):
    """What a rank knows of its call."""

    tokens: float
    fits_whole: bool
    defers_logits: bool = False  # or else it would not fit


class Limits:
    """What the split calls of one module have shown, with or without gradients."""

    def __init__(self, module: nn.Module) -> None:
        self.transformer = AssumedTransformer.like(module)
        self._counts = TokenCounts()
        self._share = 0.0  # in tokens, of the largest call
        self._head: tuple[int, int] | None = None  # the classes and the width of deferred logits
        self._is_compiled = False

    def add(self, sizes: Sizes, call: SplitCall, may_skip_padding: bool) -> None:
        attended = call.attended_tokens
        self._counts.add(sizes, call.first_tokens, attended)
        tokens = attended if may_skip_padding else max(attended, call.first_tokens)
        share = tokens / call.group.size
        # A whole call has no tiles, so its layers need the memory of all its tokens.
        self._share = max(self._share, min(share, call.runtime.tile_tokens or share))
        self._head = self._head or call.deferred_head
        self._is_compiled |= bool(call.graphs)

    def fit(self, module: nn.Module, sizes: Sizes, threshold: int | None, may_defer: bool) -> Fit:
        """A `threshold` of the user takes the place of the share."""
        tokens = self._counts.predict(sizes)
        if threshold is not None:
            return Fit(tokens, tokens <= threshold)
        if tokens > self._share or self._head is None:
            return Fit(tokens, tokens <= self._share)
        # A share has had only a chunk of its logits at a time.
        classes, width = self._head
        if tokens * (1 + _LOGIT_BYTES * classes / (_FEATURE_BYTES * width)) <= self._share:
            return Fit(tokens, True)
        can_defer = may_defer and bool(self.heads_in(module))
        return Fit(tokens, can_defer, can_defer)

    def heads_in(self, module: nn.Module) -> tuple[nn.Linear, ...]:
        """Returns the layers whose logits a whole call can defer."""
        return head.layers_like(module, self._head) if self._head and not self._is_compiled else ()
