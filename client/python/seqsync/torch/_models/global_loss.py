"""Gives an unsplit call with per-rank batches the loss of a split one, for `verify`.

That is the loss of all ranks' samples. If the ranks have different numbers of labels, it is not the
mean of their own losses.
"""

from __future__ import annotations

from typing import Any

from torch import nn

from seqsync.torch._core.context import Context
from seqsync.torch._core.internal import Control
from seqsync.torch._models import frameworks
from seqsync.torch._models.family import Family
from seqsync.torch._models.structure import as_arguments, by_name, map_tensors, tensors_of
from seqsync.torch._models.wrap import Wrapping


def with_global_loss(
    context: Context, family: Family, module: nn.Module, args: Any, kwargs: Any
) -> Wrapping:
    """Takes the scalar outputs from a second call, on the batches of all ranks. Collective."""
    own = yield args, kwargs
    if all(x.ndim for x in tensors_of(own).values()):
        return own
    inputs = by_name(module.forward, args, kwargs)
    has_count = inputs.get("num_items_in_batch") is not None
    if has_count and frameworks.scales_own_loss(context.module, module):
        return own
    joined, _ = family.join(Control(context).group, module, inputs)
    of_all = tensors_of((yield as_arguments(joined, len(args))))
    return map_tensors(own, lambda path, x: x if x.ndim else of_all[path])
