"""Reads two things from the autograd graphs of the plain run: their types, and their weights.

If PyTorch lacks one of the private attributes, the precision is the lowest in the process.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction

from seqsync._graphs import walk

_WEIGHTS_MAX = 32
_ELEMENTS_MAX = 4096  # that are read of each weight


class Graphs:
    def __init__(self) -> None:
        self.types: set[torch.dtype] = set()  # of all gradients, also those of activations
        self.has_hidden_types = False  # as inside compiled code or a custom kernel
        self._weights: list[Tensor] = []
        self._sums: list[tuple[int, float] | None] = []

    def read(self, roots: Any, watches_weights: bool) -> None:
        weights = []
        tensors = roots if isinstance(roots, list | tuple) else [roots]
        for node in walk(x.grad_fn for x in tensors if isinstance(x, Tensor)):
            self.types.update(each.dtype for each in getattr(node, "_input_metadata", ()))
            # A custom function that has saved nothing is a hook, as those of FSDP2 and ZeRO are.
            if isinstance(node, BackwardCFunction) and getattr(node, "_raw_saved_tensors", True):
                self.has_hidden_types = True
            if type(getattr(node, "variable", None)) is nn.Parameter:
                weights.append(node.variable)
        if weights and watches_weights:  # which waits for the GPU
            self._weights = weights[:: 1 + len(weights) // _WEIGHTS_MAX]
            self._sums = list(map(_sum, self._weights))

    def have_weights_changed(self) -> bool:
        """Returns whether at least half of the latest graph's weights have changed, but only once.

        It tells a step that no optimizer of PyTorch makes, only so that the run can be stopped.
        """
        pairs = zip(self._sums, map(_sum, self._weights), strict=True)
        changes = [old != new for old, new in pairs if old and new and old[0] == new[0]]
        if not changes or 2 * sum(changes) < len(changes):
            return False
        self.forget_weights()
        return True

    def forget_weights(self) -> None:
        self._weights = []
        self._sums = []


def _sum(weight: Tensor) -> tuple[int, float] | None:
    """Returns the size of a weight and a sum of some elements, unless FSDP or ZeRO has freed it."""
    if weight.layout != torch.strided or not weight.is_contiguous():
        return None
    if not weight.numel() or not weight.untyped_storage().nbytes():
        return None
    elements = weight.detach().view(-1)[:_ELEMENTS_MAX]
    return weight.numel(), float(elements.abs().sum(dtype=torch.float64))
