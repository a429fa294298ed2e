"""Predicts the memory of a call from that of a measured turn.

Its `Footprint` also counts what one process would have. The peak is the highest of these phases,
above the copies of weights that autocast or FSDP holds throughout:

    the forward pass     its live tensors + the copies that one operator makes
    the loss             saved activations + logits, or whatever the script saves
    a layer's backward   saved activations + that layer's + gradients of activations and weights
    the end              gradients of weights that are not yet accumulated or sharded
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import torch
from torch import nn

from seqsync.torch._core.averaging import owners
from seqsync.torch._models.module_tree import is_stack
from seqsync.torch._sharded.reporting.footprint import Footprint
from seqsync.torch._split.short.tokens import Sizes

LOGIT_BYTES = 14  # for a token and a class: the logit, the log-softmax and two gradients
_COPY_BYTES = 6  # for a weight that FSDP gathers in float32, and autocast then casts
# These count tensors of the largest size.
_OPERAND_COPIES = 2  # in another type, and contiguous
_GRADIENTS = 3  # of an operator's result and of two operands
_LOSS_COPIES = 3  # of a tensor that the script's loss saves: itself and two gradients


class Scale(NamedTuple):
    """Compares a call with the measured turn."""

    tokens: float  # of all samples, over those of the turn
    length: float  # likewise for one sample, but at least 1


class WeightBytes(NamedTuple):
    """Holds the memory of a call that does not depend on its tokens."""

    lasting: float  # from the forward pass on
    gathered: float  # for a layer and the next one
    in_layer: float  # gradients on their way
    at_end: float

    @classmethod
    def of(cls, module: nn.Module, copies: float) -> WeightBytes:
        """A forward pass of `module` has left so many bytes of `copies` of its weights."""
        total, trained, largest = _bytes_of_weights(module)
        if not owners.has_sharded_weights(module):
            return cls(copies, 0, largest, 2 * largest)  # a tied weight has two gradients
        layers = [_bytes_of_weights(x) for x in layers_of(module)]
        layer, trained_layer, _ = max(layers, default=(0, 0, 0))
        copies = max(copies, total - sum(x[0] for x in layers))  # which may be gathered already
        # A gradient is copied for its reduction, which overlaps with the next layer.
        return cls(copies, 2 * layer, largest + 3 * trained_layer, 2 * min(copies, trained))

    @classmethod
    def at_most(cls, module: nn.Module, uncounted: float) -> WeightBytes:
        """Takes as many of the `uncounted` bytes for copies as the weights can explain."""
        elements = sum(shape.numel() for shape, _ in owners.shaped_weights(module))
        return cls.of(module, min(max(uncounted, 0), _COPY_BYTES * elements))


def _bytes_of_weights(module: nn.Module) -> tuple[int, int, int]:
    """Returns the bytes of all weights, of the trained ones, and of the largest of those."""
    sizes = [(shape.numel() * p.itemsize, p) for shape, p in owners.shaped_weights(module)]
    trained = [nbytes for nbytes, p in sizes if p.requires_grad]
    return sum(nbytes for nbytes, _ in sizes), sum(trained), max(trained, default=0)


def layers_of(module: nn.Module) -> list[nn.Module]:
    """Returns the layers of the outermost stacks."""
    children = list(module.children())
    return children if is_stack(module) else [x for child in children for x in layers_of(child)]


@dataclasses.dataclass
class Demand:
    """Holds the memory of one turn, in bytes."""

    footprint: Footprint
    sizes: Sizes  # of its inputs
    tokens: float
    samples: int
    ranks: int
    weights: WeightBytes
    kv_cache: float  # that a whole call without gradients would return
    may_store_scores: bool  # so that its memory may grow with the square of the length
    script: float = 0  # that the script's code after the call saves
    has_whole_logits: bool = False  # the script's loss cannot take them in blocks

    def with_gradients(
        self, scale: Scale, ranks: int, defers: bool, attention: float, masks: float = 0
    ) -> float:
        """Returns the peak of a call on so many `ranks`, above the memory in use before it.

        The measured turn may lack the bytes of one layer's `attention`, and those of saved `masks`.
        """
        footprint, whole, weights = self.footprint, self.footprint.whole, self.weights
        share = self._growth(scale) / ranks
        unsplit = (footprint.saved + footprint.other).unsplit.total()
        # A tensor that the turn has not split may be a mask, or have a fixed size.
        unsplit_growth = max(scale.tokens * scale.length, 1) - share
        saved = masks + share * whole.kept + unsplit_growth * min(unsplit, whole.kept)
        layer = share * (whole.recomputed + _GRADIENTS * whole.largest_gradient)
        layer += unsplit_growth * footprint.layer.unsplit.total()
        if ranks > 1:
            saved += share * self.ranks * footprint.kept_attention
        loss = self._logits(scale, defers) + scale.tokens * _LOSS_COPIES * self.script
        operator = max(share * _OPERAND_COPIES * whole.largest_tensor, masks + attention)
        return weights.lasting + max(
            weights.gathered + share * whole.peak + operator,
            saved + loss,
            saved + layer + attention + weights.gathered + weights.in_layer,
            weights.at_end,
        )

    def without_gradients(self, scale: Scale, defers: bool, attention: float) -> float:
        """Returns the same for a whole call that saves nothing."""
        whole = self.footprint.whole
        growth = self._growth(scale)
        copies = _OPERAND_COPIES * whole.largest_tensor
        # If the turn has saved its tensors, they were not transient.
        layer = growth * (max(whole.transient, copies) + copies) + attention
        outputs = growth * self.footprint.other.in_one_process + scale.tokens * self.kv_cache
        weights = self.weights.lasting + self.weights.gathered
        return weights + outputs + max(layer, self._logits(scale, defers))

    def _growth(self, scale: Scale) -> float:
        return scale.tokens * (scale.length if self.may_store_scores else 1)

    def _logits(self, scale: Scale, are_deferred: bool) -> float:
        total = 0.0
        for loss in self.footprint.losses:
            elements = scale.tokens * loss.elements
            if are_deferred:
                total += loss.copied_bytes
            if not are_deferred or loss.computed or self.has_whole_logits:
                total += LOGIT_BYTES * elements
                continue
            block = LOGIT_BYTES * min(elements, loss.block_rows * loss.classes)
            total += max(block, loss.copied_bytes)
            if loss.is_trained and torch.is_grad_enabled():  # the sum over the blocks
                total += torch.float32.itemsize * loss.classes * loss.width
        return total
