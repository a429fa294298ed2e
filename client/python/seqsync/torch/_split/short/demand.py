"""Predicts the memory of a call from that of a measured turn.

    with gradients:     copies of weights + saved activations + one layer or the loss
    without them:       outputs + a few tensors or the loss

A turn shows each term, since its `Footprint` also counts what one process would keep.
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

from seqsync.torch._sharded.reporting.footprint import Footprint, Totals
from seqsync.torch._split.short.tokens import Sizes

LOGIT_BYTES = 14  # for a token and a class: the logit, the log-softmax and two gradients
_LIVE_TENSORS = 4  # of the largest size, that exist at once in a layer of either pass
_LOSS_COPIES = 2  # of the tensors that the script's own loss saves


class Scale(NamedTuple):
    """Compares a call with the measured turn."""

    tokens: float  # of all samples, over those of the turn
    length: float  # likewise for one sample, but at least 1


@dataclasses.dataclass
class Demand:
    """Holds the memory of one turn, in bytes."""

    footprint: Footprint
    sizes: Sizes  # of its inputs
    tokens: float
    samples: int
    ranks: int
    weight_copies: float  # of autocast and FSDP, and the gradients that are on their way
    kv_cache: float  # that a whole call without gradients would return
    may_store_scores: bool  # so that its memory may grow with the square of the length
    script: float = 0  # that the script's code after the call saves
    has_whole_logits: bool = False  # the script's loss cannot take them in blocks

    def whole(self, scale: Scale, has_gradients: bool, defers_logits: bool) -> float:
        """Returns the peak of a call on one rank, above the memory that is in use before it."""
        footprint = self.footprint
        lasting = self._in_one_process(footprint.other, scale)
        largest = Totals(in_one_process=_LIVE_TENSORS * footprint.largest_tensor)
        layer = self._in_one_process(largest, scale)
        loss = self._logits(scale, defers_logits)
        if not has_gradients:
            return lasting + scale.tokens * self.kv_cache + max(layer, loss)
        lasting += self._in_one_process(footprint.saved, scale)
        layer = max(layer, self._in_one_process(footprint.layer, scale))
        loss += scale.tokens * _LOSS_COPIES * self.script
        return self.weight_copies + lasting + max(layer, loss)

    def in_turn(self, scale: Scale, ranks: int) -> float:
        """Returns the same for a turn with gradients on so many `ranks`."""
        footprint = self.footprint
        totals = footprint.saved + footprint.other + footprint.layer
        unsplit = totals.unsplit.total()
        split = (totals.kept - unsplit + footprint.kept_attention) * self.ranks
        split += _LIVE_TENSORS * footprint.largest_tensor
        if self.may_store_scores:
            split *= scale.length
        activations = split / ranks + unsplit * scale.length + _LOSS_COPIES * self.script
        return self.weight_copies + scale.tokens * activations + self._logits(scale, True)

    def _in_one_process(self, totals: Totals, scale: Scale) -> float:
        """Any tensor that the turn has not split may be a mask, and so counts as quadratic."""
        nbytes = totals.in_one_process
        quadratic = nbytes if self.may_store_scores else min(totals.unsplit.total(), nbytes)
        return scale.tokens * (nbytes + quadratic * (scale.length - 1))

    def _logits(self, scale: Scale, are_deferred: bool) -> float:
        total = 0.0
        are_deferred &= not self.has_whole_logits
        for loss in self.footprint.losses:
            whole = scale.tokens * LOGIT_BYTES * loss.elements
            total += min(loss.head_bytes, whole) if are_deferred and not loss.computed else whole
        return total
