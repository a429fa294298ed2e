"""Gives an unsplit call with per-rank batches the loss of a split one, for `verify`.

That is the loss of all ranks' samples. If the ranks have different numbers of labels, it is not the
mean of their own losses.
"""

from __future__ import annotations

from torch import nn

from seqsync.torch._core.context import Context
from seqsync.torch._core.structure import map_tensors, tensors_of
from seqsync.torch._models.arguments import as_arguments, by_name
from seqsync.torch._models.call import frameworks
from seqsync.torch._models.family import Family
from seqsync.torch._models.wrap import Args, Kwargs, Wrapping


def with_global_loss(
    context: Context, family: Family, module: nn.Module, args: Args, kwargs: Kwargs
) -> Wrapping:
    """Takes the scalar outputs from a second call, on the batches of all ranks. Collective."""
    local_result = yield args, kwargs
    if all(x.ndim for x in tensors_of(local_result).values()):
        return local_result
    inputs = by_name(module.forward, args, kwargs)
    has_count = inputs.get("num_items_in_batch") is not None
    if has_count and frameworks.scales_own_loss(context.module, module):
        return local_result
    joined, _ = family.join(context.runtime.group, module, inputs)
    global_result = yield as_arguments(joined, len(args))
    global_outputs = tensors_of(global_result)
    return map_tensors(local_result, lambda path, x: x if x.ndim else global_outputs[path])
