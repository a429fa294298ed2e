"""Tells the lower layers what one call of a model may do.

The defaults hold after `parallelize`. SEQSYNC_SPLIT fills the record once for each pass of a turn
(`_split/turns/turn.py`). The adapter hands it to the call, whose rules read `call.options`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
from torch import nn


class WeightChecks(NamedTuple):
    """Says which comparisons of the weights the ranks may leave out before a call."""

    are_equal: bool = False  # A turn has compared their values, and lent those that differ.
    are_done: bool = False  # by an earlier turn of the call


class Received(NamedTuple):
    """Describes a tensor that one rank has sent to all."""

    position: int  # among the tensors of the message
    writes: int  # that PyTorch had counted when it arrived
    on_host: np.ndarray | None  # its values, if planning will read them


class CallOptions(NamedTuple):
    weights: WeightChecks = WeightChecks()
    is_of_variable: bool = False  # The script wraps the model itself, and does not import seqsync.

    # The inputs
    # One rank has sent the arguments of this module to all, and will send its outputs' gradients.
    called: nn.Module | None = None
    received: Mapping[int, Received] = {}  # the tensors among those arguments, by their ids

    # The computation
    checks_itself: bool = True  # or else the caller compares the ranks' operands and gradients
    may_allocate: bool = True  # The model may call `torch.empty`; see interop/new_memory.py.
    may_sum_over_ranks: bool = False  # The caller deals with the model's own collectives.
    needs_plain_masks: bool = False  # of dropout, since an unsplit pass may have to repeat this one
    keeps_cpu_stream: bool = False  # since other batches may run whole, and draw from that stream
    must_measure: bool = False  # its activations, whatever the number of the step

    # The outputs
    has_one_reader: bool = False  # One rank gets all outputs, and computes the loss.
    needs_padding: bool | None = None  # in the outputs; None if only a trainer's step can tell
    may_combine_logits: bool = False  # The model asks for no gradient of logits that it has used.

    def for_another_model(self) -> CallOptions:
        """Returns the options of a model that the called one uses, and that is split by itself."""
        return self._replace(weights=WeightChecks(), received={}, must_measure=False)


DEFAULT_OPTIONS = CallOptions()
