"""Defines what the owner of a turn sends to its group, at the start of each pass."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from seqsync.torch._split.backward.gradients import Grads
from seqsync.torch._split.sending.packing import Packed
from seqsync.torch._split.state.present import Changes
from seqsync.torch._split.state.saved import Lent
from seqsync.torch._split.turns.gaps import Gaps

Convert = Callable[[Packed], Packed]


class OwnerState(NamedTuple):
    streams: list[Any]  # its random states
    values: Lent
    gaps: Gaps  # of its arguments
    on_host: dict[int, np.ndarray]  # the values of those that planning reads, by their position


class Derivative(NamedTuple):
    """Turns a call into one that returns gradients, for `torch.autograd.grad`."""

    grads: Grads  # of its outputs
    weights: list[int]  # the positions of those that are wanted, besides all inputs
    inputs: int  # their number
    create_graph: bool
    streams: list[Any]  # the script's random states


class SentDerivative(NamedTuple):
    wanted: Packed  # a `Derivative`
    changes: Packed  # the script's `Changes` since the call, through which no gradient flows


class ForwardMessage(NamedTuple):
    arguments: Packed  # by name
    state: Packed  # an `OwnerState`
    derivatives: tuple[SentDerivative, ...] = ()

    def map(self, for_arguments: Convert, for_others: Convert) -> ForwardMessage:
        """Converts each part, in the order of the fields."""
        return ForwardMessage(
            for_arguments(self.arguments),
            for_others(self.state),
            tuple(SentDerivative(*map(for_others, x)) for x in self.derivatives),
        )

    def differentiable(self) -> list[Tensor]:
        parts = self.arguments, self.state, *(x.wanted for x in self.derivatives)
        return [x for part in parts for x in part.tensors if x.requires_grad]


class BackwardMessage(NamedTuple):
    grads: Grads  # of the outputs
    only: list[int] | None  # the positions of the weights that get a gradient, if not all do
    frozen: list[int]  # see `CallWeights.frozen_since`. PyTorch gives those no gradient.
    streams: list[Any]  # the script's random states
    dtype: torch.dtype  # the default one
    retained: list[int]  # the positions of the outputs that retain their gradient
    changes: Changes | None  # None on a rank that is still inside its call
