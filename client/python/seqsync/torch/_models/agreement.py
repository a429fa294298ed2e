"""Makes sure that the ranks of a group compute one and the same call.

Each rank computes a shard of the tokens. If the ranks had different inputs, the shards would add up
to a wrong result without any error. So the inputs are either compared or joined:

    parallelize(model)                         # all ranks pass [4, 1024], which must be equal
    parallelize(model, per_rank_batches=True)  # 2 ranks pass [2, 1024], and both go on with all 4

All public functions of this file are collective.
"""

from __future__ import annotations

import functools
import zlib
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor, nn

from seqsync.errors import Error, UnsupportedError, warn
from seqsync.torch._core.context import Context
from seqsync.torch._core.inputs import are_equal, check_equal, differing_options, remove_rounding
from seqsync.torch._core.rounds import Intent
from seqsync.torch._core.structure import map_tensors, tensors_of
from seqsync.torch._models import frameworks, outputs
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.family import Family, Hints
from seqsync.torch._sharded import block
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.reads import share
from seqsync.torch._sharded.tensor import full_tensor, is_split

if TYPE_CHECKING:
    from seqsync.torch._models.adapter import Adapter


class CommonBatch(NamedTuple):
    """The inputs of a split call, which are equal on all ranks, and what else is known of them."""

    inputs: Inputs
    hints: Hints


def begin_call(adapter: Adapter, module: nn.Module, inputs: Inputs) -> list[str]:
    """Begins a call on all ranks, and returns the names of the options that differ between them."""
    runtime = adapter.context.runtime
    # The script may have meant a direct call of a submodule for one rank alone.
    may_be_alone = module not in adapter.roots and not runtime.min_ranks
    try:
        runtime.note_call(adapter.per_rank, inputs)
        if may_be_alone:
            adapter.reads.before_collective(Intent.CALL)
        with block.planning_mode(module):
            runtime.prepare()
        if adapter.per_rank:
            return []
        return _compare_inputs(adapter.context, module, inputs)
    except Error as error:
        if not may_be_alone:
            raise
        if block.covering(module):
            raise type(error)(
                f"{error}; inside seqsync.torch.split, all ranks must call "
                f"{type(module).__name__} together",
                error.code,
            ) from None
        raise type(error)(
            f"{error}; a call of {type(module).__name__} with gradients is split, so all ranks "
            "must make it; on one rank alone, call it inside torch.no_grad() or "
            "seqsync.torch.unsplit(model)",
            error.code,
        ) from None


def _compare_inputs(context: Context, module: nn.Module, inputs: Inputs) -> list[str]:
    values = {
        **map_tensors(inputs, _comparable),
        # Inside a list, a value does not count as an option, so that a difference is an error.
        "the called module": [type(module).__name__],
        "grad mode": [torch.is_grad_enabled()],
    }
    group = context.runtime.group
    if are_equal(group, values):
        return []

    rounded = remove_rounding(group, tensors_of(values))
    remedy = functools.partial(_remedy_for_inputs, context, module)
    options = differing_options(group, values, remedy)
    if rounded and not context.runtime.has_rounded_inputs:
        context.runtime.has_rounded_inputs = True
        warn(
            f"the ranks differ in {', '.join(rounded)} by no more than rounding, as when each "
            "encodes the batch itself; such inputs are overwritten with the values of rank "
            f"{group.transport.first_rank}"
        )
    return options


def _remedy_for_inputs(context: Context, module: nn.Module) -> str:
    if block.covering(module):
        return (
            "pass the same input on every rank, or if each rank has its own sample, make the "
            "call inside seqsync.torch.unsplit(model) instead"
        )
    return frameworks.same_batch(context)


def _comparable(_path: str, x: Tensor) -> object:
    """Returns what the ranks compare of `x`. For a split tensor, the shape saves a gather."""
    if is_split(x):
        return [repr(x.shape)]
    return full_tensor(x)


def common_batch(
    adapter: Adapter, family: Family, module: nn.Module, inputs: Inputs
) -> CommonBatch | None:
    """Returns the batch to split, or None if the inputs of a direct call cannot be joined."""
    if adapter.per_rank:
        return _joined_batch(adapter, family, module, inputs)
    group = adapter.context.runtime.group
    replicated = dict(inputs)
    for name, x in inputs.items():
        if type(x) is Tensor:
            replicated[name] = group.replicate(x)
    return CommonBatch(replicated, Hints(is_submodule=module not in adapter.roots))


def _joined_batch(
    adapter: Adapter, family: Family, module: nn.Module, inputs: Inputs
) -> CommonBatch | None:
    group = adapter.context.runtime.group
    is_submodule = module not in adapter.roots
    labels = _labels_to_join(adapter, inputs)
    inputs = inputs | labels
    if is_submodule:  # each rank has its own count, which the backbone does not need
        inputs.pop("num_items_in_batch", None)
    try:
        plain = map_tensors(inputs, lambda _, x: full_tensor(x))
        joined, samples = family.join(group, module, plain)
    except Error as error:
        inputs_differ = isinstance(error, UnsupportedError) or error.code == "BATCH_MISMATCH"
        is_direct_call = is_submodule and adapter.outer_labels is None
        if inputs_differ and is_direct_call:
            return None
        raise
    joined_labels = {name: joined.pop(name) for name in labels}
    return CommonBatch(joined, Hints(samples, joined_labels or None, is_submodule))


def _labels_to_join(adapter: Adapter, inputs: Inputs) -> Inputs:
    """Returns the per-token labels of the model's call that its backbone does not get."""
    if adapter.outer_labels is None:
        return {}
    return {
        name: labels
        for name, labels in adapter.outer_labels.items()
        if getattr(labels, "ndim", 0) == 2 and name not in inputs
    }


def end_call(call: SplitCall, module: nn.Module) -> None:
    """Compares the parameters outside the model that the call has used.

    If all ranks have left the same sharded tensors in attributes, one rank may read them alone.
    """
    kept = outputs.kept_in_attributes(module)
    names_digest = zlib.crc32(repr(list(kept)).encode())
    rows = call.group.numbers(call.digest, names_digest)
    parameter_digests, name_digests = zip(*rows, strict=True)
    if len(set(parameter_digests)) > 1:
        raise Error(
            "the call has used a parameter outside the parallelized module that differs "
            "between the ranks; parallelize a module that contains it",
            "PARAMETER_MISMATCH",
        )
    if len(set(name_digests)) == 1:
        share(kept.values())


def check_equal_results(adapter: Adapter, result: object, options: str) -> None:
    """Raises if the `options` in which the ranks differ have changed the result of a call."""
    adapter.reads.before_collective()
    results = map_tensors({"the result": result}, _comparable)
    remedy = f"the ranks differ in {options}, and {frameworks.same_batch(adapter.context)}"
    check_equal(adapter.context.runtime.group, results, remedy)
