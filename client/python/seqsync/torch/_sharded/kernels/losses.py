"""Entries for fused losses. Each rank computes the rows that it has, with all classes.

A loss without a reduction is like any other kernel. reduced.py has the steps of sums and means.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._sharded import moves
from seqsync.torch._sharded.kernels import row_losses
from seqsync.torch._sharded.kernels.pattern import Declined, KernelCall
from seqsync.torch._sharded.kernels.reduced import (
    add_shares,
    local_reduction,
    local_rows,
    split_rows,
)
from seqsync.torch._sharded.kernels.run import run_local, wrap_results
from seqsync.torch._sharded.kernels.split import KernelSplit
from seqsync.torch._sharded.kernels.table import ENTRIES, apply_entries, entry
from seqsync.torch._sharded.operators import Op, each_tensor, rule
from seqsync.torch._sharded.tensor import full_tensor

_IGNORE_INDEX = -100  # PyTorch's default


def _reduced(kernel: KernelCall, labels: str = "target", class_weights: str = "") -> object:
    """The rule of a sum or a mean. `labels` and `class_weights` name arguments of the kernel."""
    arguments = kernel.arguments
    reduction = arguments.get("reduction", "mean")
    if reduction not in ("sum", "mean", "batchmean"):
        raise Declined(f"its rule does not know the argument reduction={reduction!r}")
    target = full_tensor(arguments.get(labels))
    is_counted = _counted_rows(kernel, target)
    weights = is_counted
    if arguments.get(class_weights) is not None and reduction != "sum":
        if arguments.get("lse_square_scale"):
            raise Declined("class weights and a z-loss give its mean two divisors")
        by_class = full_tensor(arguments[class_weights]).detach()
        weights = by_class[target.where(is_counted, 0)] * is_counted

    split = split_rows(kernel, is_counted)
    reduction, share = local_reduction(reduction, weights, split)
    changes = {"reduction": reduction} if "reduction" in arguments else {}
    result = add_shares(kernel, split, run_local(kernel, split, **changes), share)
    if arguments.get("return_token_accuracy"):
        loss, z_loss, accuracy, *others = result
        return loss, z_loss, _mean_accuracy(kernel, split, accuracy, is_counted), *others
    return result


def _counted_rows(kernel: KernelCall, target: Tensor | None) -> Tensor:
    """Returns for each row whether it has a label that is not ignored. Without labels, all do."""
    if target is None:
        x = kernel.first.tensor
        return torch.ones(len(x), dtype=torch.bool, device=x.device)
    ignore_index: int | None = kernel.arguments["ignore_index"]
    return target != (_IGNORE_INDEX if ignore_index is None else ignore_index)


def _mean_accuracy(
    kernel: KernelCall, split: KernelSplit, accuracy: Tensor, is_counted: Tensor
) -> Tensor:
    """Liger's accuracy is a mean even if its loss is a sum, and NaN on a rank without labels."""
    count = local_rows(is_counted, split).count_nonzero()
    correct = (accuracy * count).where(count > 0, 0)
    return moves.add_up(kernel.op.call, correct) / is_counted.count_nonzero()


def _liger_cross_entropy(name: str, operands: str, options: str, class_weights: str) -> None:
    """The results are the loss, the z-loss, the accuracy and the predicted tokens."""
    options += """ ignore_index lse_square_scale label_smoothing softcap
        return_z_loss return_token_accuracy return_predicted_tokens"""
    reduced = functools.partial(_reduced, class_weights=class_weights)
    entry(name, f"{operands} -> n n n n | {options} reduction=none")
    entry(name, f"{operands} -> + + _ n | {options} reduction", reduced)


_liger_cross_entropy(
    "cross_entropy.LigerCrossEntropyFunction",
    "_input:n* target:n weight:*",
    "loss_dtype in_place",
    class_weights="weight",
)
_liger_cross_entropy(
    "fused_linear_cross_entropy.LigerFusedLinearCrossEntropyFunction",
    "_input:n* weight:** target:n bias:* ce_weight:*",
    "accum_dtype use_token_scaling ce_impl ce_mode chunk_mem_const",
    class_weights="ce_weight",
)

# Liger's losses for distillation
_divergence = functools.partial(_reduced, labels="shift_labels")
entry("kl_div.LigerKLDivLossFunction", "y_pred:n* y_true:n* -> n* | log_target eps reduction=none")
entry(
    "kl_div.LigerKLDivLossFunction",
    "y_pred:n* y_true:n* -> + | log_target eps reduction",
    _divergence,
)
entry(
    "jsd.LigerJSDFunction",
    "_input:n* target:n* shift_labels:n -> + | beta ignore_index jsd_impl jsd_mode",
    _divergence,
)
entry(
    "fused_linear_jsd.LigerFusedLinearJSDFunction",
    "student_input:n* student_weight:** teacher_input:n* teacher_weight:** shift_labels:n -> + "
    "| jsd_beta ignore_index temperature accum_dtype jsd_impl jsd_mode",
    _divergence,
)
entry(
    "fused_linear_kl_div.LigerFusedLinearKLDivFunction",
    "student_input:n* student_weight:** target:n* shift_labels:n -> + "
    "| reduction ignore_index temperature eps accum_dtype",
    _divergence,
)

# flash-linear-attention. `use_l2warp` gathers: its penalty divides by the rows, not the labels.
_FLA = "ignore_index label_smoothing logit_scale logit_softcapping"
entry(
    "ops.FusedCrossEntropyFunction",
    f"logits:n* target:n -> n n | {_FLA} lse_square_scale inplace_backward",
)
entry(
    "ops.FusedLinearCrossEntropyFunction",
    f"x:n* target:n weight:** bias:* -> + | {_FLA} reduction num_chunks l2_penalty_factor "
    "accumulate_grad_in_fp32",
    _reduced,
)

# FlashAttention
row_losses.entry(
    "cross_entropy.CrossEntropyLoss",
    "logits:n* labels:n precomputed_lse:n -> n n "
    "| smoothing logit_scale lse_square_scale ignore_index inplace_backward",
    differentiable=1,
)

# TRL
row_losses.entry(
    "logprob_entropy._LogProbEntropyFunction",
    "logits:...* index:... row_mask:... -> ... ... | temperature",
    differentiable=2,
)

# PyTorch
_TORCH = "input:n* linear_weight:** target:n linear_bias:* weight:*"
_TORCH_OPTIONS = "ignore_index label_smoothing options"
entry("functional.linear_cross_entropy", f"{_TORCH} -> n | {_TORCH_OPTIONS} reduction=none")
entry(
    "functional.linear_cross_entropy",
    f"{_TORCH} -> + | {_TORCH_OPTIONS} reduction",
    functools.partial(_reduced, class_weights="weight"),
)


@rule("linear_cross_entropy", "own")
def linear_cross_entropy(op: Op) -> object:
    """The dispatcher looks for PyTorch's own functions among the rules, not in the table."""
    return apply_entries(op.func, ENTRIES["functional.linear_cross_entropy"], op)


# cut-cross-entropy
_CUT_READ_FIELDS = {"targets", "valids", "reduction", "shift", "batch_shape"}
_CUT_FIELDS = {*_CUT_READ_FIELDS, "softcap", "filter_eps", "use_kahan"}


def _cut_cross_entropy(kernel: KernelCall) -> object:
    """The labels and the options are fields of `params`, so each rank gets a copy with its own."""
    params = kernel.arguments["params"]
    if not dataclasses.is_dataclass(type(params)) or _CUT_READ_FIELDS - vars(params).keys():
        raise Declined("its rule does not know the argument params")
    for name, value in vars(params).items():
        if name not in _CUT_FIELDS and value is not None and value is not False:
            raise Declined(f"its rule does not know the argument params.{name}")

    is_counted = _counted_rows(kernel, None)
    if params.valids is not None:  # the indices of the rows that count
        is_counted = torch.zeros_like(is_counted)
        is_counted[full_tensor(params.valids)] = True
    split = split_rows(kernel, is_counted)
    local = _local_params(params, is_counted, split)
    if params.reduction != "none":
        local.reduction, share = local_reduction(params.reduction, is_counted, split)
        return add_shares(kernel, split, run_local(kernel, split, params=local), share)

    def unflatten(losses: Tensor) -> Tensor:
        if params.shift:  # the kernel stores each loss at the position of its label
            losses = losses.roll(int(params.shift), 0)
        return losses.reshape(params.batch_shape)

    kernel.results[0] = split.choice.labels
    result = wrap_results(kernel, split, run_local(kernel, split, params=local))
    return each_tensor(result, unflatten)


def _local_params(params: Any, is_counted: Tensor, split: KernelSplit) -> Any:
    """Shifts the labels before they are split, because the next row may be on another rank."""
    targets = full_tensor(params.targets).roll(-int(params.shift))
    targets = local_rows(targets, split).clone()  # the kernel needs aligned memory
    valids = local_rows(is_counted, split).nonzero().flatten().int()
    return dataclasses.replace(
        params, targets=targets, valids=valids, shift=False, batch_shape=targets.shape
    )


entry("cce.LinearCrossEntropyFunction", "e:n* c:** bias:* -> + | params", _cut_cross_entropy)
