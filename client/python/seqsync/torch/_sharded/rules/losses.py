"""Loss functions: each rank computes the terms of its tokens, and the ranks add them up.

The mean of the ranks' means would be wrong, since shards differ in their numbers of targets. So a
loss runs in two steps:

    terms = F.cross_entropy(logits, target, reduction="none")  # on each shard
    loss = terms.sum() / (target != ignore_index).sum()        # over all ranks
"""

from __future__ import annotations

from typing import Any

from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._internals.compat import all_options, in_checkpoint
from seqsync.torch._sharded.logits import ctc, head
from seqsync.torch._sharded.logits.formula import Transform
from seqsync.torch._sharded.operators import Op, each_tensor, query, rule
from seqsync.torch._sharded.rules.labels import Labels, run_on_shards
from seqsync.torch._sharded.rules.reductions import total
from seqsync.torch._sharded.tensor import Sharded, SplitTensor, full_tensor, is_split, to_local
from seqsync.torch._transport.memory import upload


def _has_known_arguments(op: Op) -> bool:
    """Returns whether this is a call of `torch.nn.functional` that `reduction` alone reduces."""
    if op.func is not getattr(F, op.name) or len(op.args) != 2:
        return False
    # These deprecated arguments override `reduction`.
    if op.kwargs.get("size_average") is not None or op.kwargs.get("reduce") is not None:
        return False
    reduction = op.kwargs.get("reduction")
    if reduction == "batchmean":
        return op.name == "kl_div"
    return reduction in ("none", "sum", "mean")


def _unreduced(op: Op) -> Op:
    """Returns the same call with reduction="none"."""
    return Op(op.name, op.func, op.args, {**op.kwargs, "reduction": "none"}, op.call)


@query("l1_loss")
def with_its_weight(op: Op) -> object:
    """Dispatches the loss again if PyTorch has dropped its weight."""
    kwargs = all_options(op.func, op.kwargs)
    if len(kwargs) == len(op.kwargs):
        return NotImplemented
    return Sharded.on_function(op.func, op.args, kwargs)


@rule(
    """mse_loss l1_loss smooth_l1_loss huber_loss kl_div binary_cross_entropy
    binary_cross_entropy_with_logits soft_margin_loss hinge_embedding_loss poisson_nll_loss"""
)
def elementwise(op: Op) -> object:
    """Computes a loss that has one term for each element of its input."""
    if not _has_known_arguments(op):
        return NotImplemented
    prediction, target = op.args
    if prediction.shape != target.shape:
        return NotImplemented
    # Except in binary cross-entropy, a weight may also change the divisor of the mean.
    if op.kwargs.get("weight") is not None and not op.name.startswith("binary"):
        return NotImplemented

    tensors = op.tensors()
    labels = [range(-x.ndim, 0) for x in tensors]
    terms = run_on_shards(op, _unreduced(op).run_on, tensors, labels, max(labels, key=len))
    reduction = op.kwargs["reduction"]
    if terms is NotImplemented or reduction == "none":
        return terms
    if reduction == "mean":
        return terms.mean()
    divisor = len(terms) if reduction == "batchmean" else 1
    return terms.sum() / divisor


@rule("cosine_embedding_loss")
def cosine_embedding_loss(op: Op) -> object:
    """Has one term for each pair of rows."""
    if op.func is not F.cosine_embedding_loss or [x.ndim for x in op.tensors()] != [2, 2, 1]:
        return NotImplemented
    reduction = op.kwargs["reduction"]
    is_legacy = op.kwargs["size_average"] is not None or op.kwargs["reduce"] is not None
    if is_legacy or reduction not in ("none", "sum", "mean"):
        return NotImplemented
    labels: list[Labels] = [[0, None], [0, None], [0]]
    terms = run_on_shards(op, _unreduced(op).run_on, op.tensors(), labels, [0])
    if terms is NotImplemented or reduction == "none":
        return terms
    return terms.mean() if reduction == "mean" else terms.sum()


@rule("ctc_loss", "own")
def ctc_loss(op: Op) -> object:
    """Gathers only the classes that each sample needs. Every rank then computes the whole loss."""
    x = op.args[0]
    if not is_split(x) or x.ndim - 1 in x.axes:
        return NotImplemented

    def map_rows(function: Transform, samples: Tensor) -> Any:
        if head.has_chunks(x):
            return full_tensor(head.reduce(x, function, samples))
        local = function(x.local, to_local(samples, x.axes, x.placement))
        return full_tensor(head.with_local(x, local))

    rest, options = each_tensor((op.args[1:], op.kwargs), full_tensor)
    return ctc.loss(map_rows, op.func, x, *rest, **options)


@rule("cross_entropy nll_loss")
def cross_entropy(op: Op) -> object:
    """Computes a loss over [rows, classes, ...]. One rank needs all classes of a row."""
    if not _has_known_arguments(op):
        return NotImplemented
    logits, target = op.args
    if logits.ndim < 2:
        return NotImplemented
    has_probabilities = target.shape == logits.shape
    has_class_indices = target.shape == logits.shape[:1] + logits.shape[2:]
    if not has_probabilities and not has_class_indices:
        return NotImplemented

    terms = _cross_entropy_terms(op, logits, target, has_probabilities)
    reduction = op.kwargs["reduction"]
    if terms is NotImplemented or reduction == "none":
        return terms
    if has_probabilities:
        return terms.mean() if reduction == "mean" else terms.sum()
    return _reduce_counted_terms(op, terms, full_tensor(target))


def _cross_entropy_terms(op: Op, logits: Tensor, target: Tensor, has_probabilities: bool) -> Any:
    """Returns the sharded loss of each row, or `NotImplemented`."""
    # Deferred logits keep `run` for the backward pass, so it must not refer to `op`'s operands.
    func = op.func
    options = {name: full_tensor(value) for name, value in _unreduced(op).kwargs.items()}

    def run(*shards: Tensor) -> Tensor:
        # The backward kernel demands contiguous tensors.
        terms: Tensor = func(*(shard.contiguous() for shard in shards), **options)
        return terms

    if is_split(logits) and logits.head:
        # Deferred logits are computed block by block, so that they never exist all at once.
        if logits.ndim == 2 and not has_probabilities and not in_checkpoint():
            return head.reduce(logits, run, target)

    logits_labels = [0, None, *range(2, logits.ndim)]
    row_labels = [0, *range(2, logits.ndim)]
    target_labels = logits_labels if has_probabilities else row_labels
    return run_on_shards(op, run, [logits, target], [logits_labels, target_labels], row_labels)


def _reduce_counted_terms(op: Op, terms: Tensor, target: Tensor) -> Tensor:
    """Returns the sum or the mean of the terms whose class in the whole `target` is not ignored."""
    is_counted = target != op.kwargs["ignore_index"]
    if is_split(terms) and _shards_have_all_terms(terms, is_counted):
        # `terms.sum()` would ask for the skipped padding, which the loss ignores.
        loss = total(op.call, terms.local, list(range(terms.ndim)))
    else:
        loss = terms.sum()

    if op.kwargs["reduction"] == "mean":
        class_weights = op.kwargs.get("weight")
        if class_weights is None:
            loss = loss / is_counted.count_nonzero()
        else:
            loss = loss / full_tensor(class_weights)[target[is_counted]].sum()
    return loss.to(terms.dtype)


def _shards_have_all_terms(terms: SplitTensor, is_counted: Tensor) -> bool:
    """Returns whether it is certain that no term that counts is skipped padding."""
    if terms.ndim != len(terms.axes):  # the placement's indices are not those of `is_counted`
        return False
    if not terms.placement.skips_padding:
        return True
    skipped = upload(terms.placement.skipped, is_counted.device)
    return not is_counted.flatten()[skipped].any()
