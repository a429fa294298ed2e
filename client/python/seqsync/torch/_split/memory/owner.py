"""Counts the activations that only the owner of a turn has: whole outputs and its loss."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from torch import Tensor
from torch.autograd.graph import Node

from seqsync.torch._internals import compat
from seqsync.torch._sharded.reporting.activations import storage_of
from seqsync.torch._sharded.reporting.footprint import MOVE_THE_LOSS, OUTPUTS, Cause, Footprint
from seqsync.torch._split.memory import holders
from seqsync.torch._split.model import watched
from seqsync.torch._split.model.watched import WatchedModel

_SCRIPT = Cause("code outside the split calls, such as the loss", MOVE_THE_LOSS)


def count_outputs(model: WatchedModel, tensors: Sequence[Tensor]) -> None:
    """Follows this rank's own forward pass. The bytes of one process came with the shards."""
    if footprint := model.adapter and model.adapter.record.take_as_own():
        for _, nbytes in _uncounted(footprint, tensors):
            footprint.other.count(nbytes, 0, OUTPUTS)


def count_graph(
    models: Iterable[WatchedModel], nodes: Collection[Node], leaves: Iterable[Tensor]
) -> list[tuple[WatchedModel, Footprint, int]]:
    """Precedes the script's backward pass through `nodes`, which one process has too.

    It returns the `models` whose turns were measured, each with the bytes that the loss has saved.
    """
    measured = [(x, own) for x in models if (own := x.adapter and x.adapter.record.end_own())]
    if not measured:
        return []
    # Autocast and FSDP make copies of weights, which may be saved transposed.
    weights = {tuple(sorted(x.shape)) for x in (*leaves, *holders.weights())}
    saved = (x for node in nodes for x in compat.saved_by(node) or ())
    of_whole_calls = _saved_by_whole_calls(nodes)  # which have their own share of the memory
    # The largest model stands for the step, so that its loss is judged once.
    step, *others = sorted((own for _, own in measured), key=lambda x: -x.saved.in_one_process)
    for other in others:
        step.other += other.saved
        step.counted |= other.counted
    losses = [loss for _, own in measured for loss in own.losses]
    of_loss = 0
    for x, nbytes in _uncounted(step, saved):
        if tuple(sorted(x.shape)) in weights:
            continue
        if loss := next((each for each in losses if each.classes in x.shape), None):
            loss.computed += nbytes / x.itemsize
        else:
            step.other.count(nbytes, nbytes, _SCRIPT)
            of_loss += 0 if storage_of(x) in of_whole_calls else nbytes
    return [(model, own, of_loss) for model, own in measured]


def _saved_by_whole_calls(nodes: Iterable[Node]) -> set[object]:
    """Returns the storages that the planned whole calls among `nodes` have saved."""
    calls = [x for model in watched.models() for x in model.short_calls.awaiting.nodes()]
    inside = (node for node in nodes if any(compat.node_number(node) in x for x in calls))
    return {storage_of(x) for node in inside for x in compat.saved_by(node) or ()}


def _uncounted(footprint: Footprint, tensors: Iterable[Tensor]) -> Iterator[tuple[Tensor, int]]:
    """Yields each tensor that has new memory, and the size of that. Lazy tensors have none."""
    for x in tensors:
        storage = storage_of(x)
        if storage and storage not in footprint.counted:
            footprint.counted.add(storage)
            yield x, x.untyped_storage().nbytes()
