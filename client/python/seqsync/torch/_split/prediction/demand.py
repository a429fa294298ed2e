"""Predicts the memory of a call from that of a measured turn.

Its `Footprint` also counts what one process would have. The peak is the highest of these phases,
above the copies of weights that autocast or FSDP holds throughout:

    the forward pass     its live tensors + the copies that one operator makes
    the loss             saved activations + logits, or whatever the script saves
    a layer's backward   saved activations + that layer's + gradients of activations and weights
    the end              gradients of weights that are not yet accumulated or sharded

Beyond the measured length, it assumes the worst: all memory grows with the square of the length.
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import torch
from torch import nn

from seqsync.torch._core.averaging import owners
from seqsync.torch._internals import tree
from seqsync.torch._models.layers.module_tree import is_stack
from seqsync.torch._sharded.call import MIN_TOKENS
from seqsync.torch._sharded.logits import sizes
from seqsync.torch._sharded.reporting.footprint import Footprint
from seqsync.torch._split.prediction.tokens import Shape

LOGIT_BYTES = 14  # for a token and a class: the logit, the log-softmax and two gradients
FEATURE_BYTES = 64  # for a token and a feature: the least that a layer's backward pass needs
_BIAS_BYTES = 2  # for a pair of tokens: what PyTorch makes of a flag in a mask
MASK_BYTES = 1 + _BIAS_BYTES
SCORE_BYTES = 12  # for a pair and a head: the score, its softmax and a gradient
_COPY_BYTES = 6  # for a weight that FSDP gathers in float32, and autocast then casts
# These count tensors of the largest size.
_OPERAND_COPIES = 2  # in another type, and contiguous
_GRADIENTS = 3  # of an operator's result and of two operands
_LOSS_COPIES = 3  # of a tensor that the script's loss saves: itself and two gradients


class AttentionBytes(NamedTuple):
    """Holds what attention needs in a whole call. A turn needs neither masks nor scores."""

    of_pair: int = 0  # of tokens
    of_token: int = 0  # in one layer, with K/V for each head of queries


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
    shape: Shape
    tokens: float
    ranks: int
    weights: WeightBytes
    attention: AttentionBytes
    kv_cache: float  # that a whole call without gradients would return
    script: float = 0  # that the script's code after the call saves
    has_whole_logits: bool = False  # the script's loss cannot take them in blocks

    @property
    def activations(self) -> float:
        """Has all bytes that the forward pass creates in one process, if it computes its logits."""
        logits = sum(loss.elements for loss in self.footprint.losses)
        return self.footprint.whole.created + LOGIT_BYTES * logits

    def growth(self, tokens: float, samples: int) -> float:
        """Returns the most that the activations of a call may be, over those of the turn."""
        return tokens / self.tokens * self.lengthening(tokens, samples)

    def lengthening(self, tokens: float, samples: int) -> float:
        """Returns the length of a call's samples over that of the turn's, but at least 1."""
        length = max(tokens / self.tokens * self.shape.samples / samples, 1)
        if self.shape.samples >= MIN_TOKENS:  # So long a first axis may be that of the tokens.
            length = max(length, samples / self.shape.samples)
        return length

    def bytes_of_whole(
        self, tokens: float, samples: int, defers: bool, gradients: float = 0
    ) -> float:
        """Returns the peak of a whole call, above the memory in use before it.

        It counts a dense mask if the inputs could have padding, since no shape shows that.
        The result includes the `gradients` that its backward pass creates.
        """
        whole, growth = self.footprint.whole, self.growth(tokens, samples)
        pairs = tokens**2 / samples if self.attention.of_pair else 0
        repeated = tokens * self.attention.of_token if self.attention.of_pair else 0
        # Each layer without a checkpoint saves its own bias and K/V.
        saved = whole.saved_attentions * (_BIAS_BYTES * pairs + repeated)
        if self.attention.of_pair == MASK_BYTES and whole.pairs:  # A vision tower has no mask.
            ratio = tokens / self.tokens
            of_pairs = ratio**2 * self.shape.samples / samples
            pairs = of_pairs * whole.pairs
            repeated = ratio * whole.keys * self.attention.of_token
            # The turn has counted those of the layers that had a mask.
            saved = of_pairs * _BIAS_BYTES * whole.unmasked_pairs + ratio * whole.unrepeated_bytes
        attention = self.attention.of_pair * pairs + repeated
        if not torch.is_grad_enabled():
            return self._without_gradients(growth, defers, attention) + self.cache_of(tokens)
        masks = pairs + saved  # All layers share the flags.
        attention += repeated - pairs  # with the gradients of K/V, and without the flags
        return self._with_gradients(growth, 1, defers, attention, masks, gradients)

    def bytes_of_turn(self, tokens: float, samples: int, ranks: int, gradients: float = 0) -> float:
        """Returns the same for a turn. It counts K/V of all tokens, which a rank may receive."""
        attention = tokens * self.attention.of_token
        growth = self.growth(tokens, samples)
        return self._with_gradients(growth, ranks, True, attention, 0, gradients)

    @property
    def fixed_bytes(self) -> float:
        """Has the part of a training call's peak that any turn needs too, however short it is."""
        return self.bytes_of_turn(0, self.shape.samples, self.ranks)

    def cache_of(self, tokens: float) -> float:
        return tokens / self.tokens * self.kv_cache

    def _with_gradients(
        self,
        growth: float,
        ranks: int,
        defers: bool,
        attention: float,
        masks: float,
        gradients: float,
    ) -> float:
        """The measured turn may lack the bytes of one layer's `attention`, and of saved `masks`."""
        footprint, whole, weights = self.footprint, self.footprint.whole, self.weights
        share = growth / ranks
        unsplit = footprint.saved.unsplit.total() + footprint.other.unsplit.total()
        # A tensor that the turn has not split may be a mask, or have a fixed size.
        unsplit_growth = max(growth, 1) - share
        saved = masks + share * whole.kept + unsplit_growth * min(unsplit, whole.kept)
        layer = share * (whole.recomputed + _GRADIENTS * whole.largest_gradient)
        layer += unsplit_growth * footprint.layer.unsplit.total()
        layer += attention + weights.gathered + weights.in_layer
        if ranks > 1:
            saved += share * self.ranks * footprint.kept_attention
        loss = self._logits(growth, defers) + growth * _LOSS_COPIES * self.script
        operator = max(share * _OPERAND_COPIES * whole.largest_tensor, masks + attention)
        in_passes = weights.lasting + max(
            weights.gathered + share * whole.peak + operator,
            saved + loss,
            saved + layer,
            weights.at_end,
        )
        # By the first layer's backward pass, the saved activations have given way to the gradients.
        at_end = weights.lasting + weights.at_end if weights.gathered else 0  # of FSDP's root
        return max(in_passes, gradients + max(layer, at_end))

    def _without_gradients(self, growth: float, defers: bool, attention: float) -> float:
        whole = self.footprint.whole
        copies = _OPERAND_COPIES * whole.largest_tensor
        # If the turn has saved its tensors, they were not transient.
        layer = growth * (max(whole.transient, copies) + copies) + attention
        outputs = growth * self.footprint.other.in_one_process
        weights = self.weights.lasting + self.weights.gathered
        return weights + outputs + max(layer, self._logits(growth, defers))

    def _logits(self, growth: float, are_deferred: bool) -> float:
        total = 0.0
        for loss in self.footprint.losses:
            elements = growth * loss.elements
            if are_deferred:
                total += loss.copied_bytes
            elif torch.is_grad_enabled():
                total += growth * loss.further_casts * loss.copied_bytes
            if not are_deferred or loss.computed or self.has_whole_logits:
                total += LOGIT_BYTES * elements
                continue
            block = LOGIT_BYTES * min(elements, loss.block_rows * loss.classes)
            total += max(block, loss.copied_bytes)
            if loss.is_trained and torch.is_grad_enabled():  # the sum over the blocks
                total += torch.float32.itemsize * loss.classes * loss.width
        return total


def heads_like(module: nn.Module, shape: tuple[int, int]) -> tuple[nn.Linear, ...]:
    """Returns the ordinary linear layers with a weight of this `shape`, and their adapters."""
    classes, width = shape
    layers = (x for x in tree.modules(module) if isinstance(x, nn.Linear) and is_ordinary(x))
    wide = [x for x in layers if x.out_features == classes]
    if not sizes.is_head(classes, width):
        # A block's projection may have this shape. FSDP2's hooks would miss its deferred result.
        inner = {x for layer in layers_of(module) for x in layer.modules()}
        wide = [x for x in wide if x not in inner]
    if not any(x.in_features == width for x in wide):
        return ()
    return tuple(x for x in wide if x.in_features == width or sizes.is_head(classes, x.in_features))


def is_ordinary(layer: nn.Linear) -> bool:
    return type(layer).forward is nn.Linear.forward and "forward" not in vars(layer)
