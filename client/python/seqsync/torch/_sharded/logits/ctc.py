"""Computes a CTC loss from a few columns of the log-probabilities, with PyTorch's own kernel.

A sample's loss reads only the classes of its labels and the blank. But PyTorch gives every other
class the gradient `exp(log_probs)`, and cuDNN normalizes each frame again. So the other classes are
merged into one, which has the sum of their probabilities. That keeps the loss and the gradient of
both kernels, even if the input is not normalized.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded.logits.formula import Transform
from seqsync.torch._transport.memory import upcast, upload

_INTEGERS = torch.int32, torch.int64


def loss(
    map_rows: Callable[[Transform, Tensor], Tensor],
    function: Transform,
    log_probs: Tensor,
    targets: Tensor,
    input_lengths: object,
    target_lengths: object,
    blank: int = 0,
    *rest: object,
    **options: object,
) -> Any:
    """Returns `function(log_probs, targets, ...)`, or `NotImplemented` for unusual arguments.

    Only `map_rows(merge, samples)` reads the log-probabilities. It returns `merge` of their rows
    and of `samples`, which has a number for each row, as one plain tensor.
    """
    device = log_probs.device
    is_cast = log_probs.dtype.is_floating_point and torch.is_autocast_enabled(device.type)
    if log_probs.dtype not in (torch.float32, torch.float64) and not is_cast:
        return NotImplemented
    if log_probs.ndim not in (2, 3) or not log_probs.numel() or compat.in_transform():
        return NotImplemented
    _, *batch, classes = log_probs.shape
    renumbered = targets.to("cpu", copy=True)
    labels = _labels_by_sample(renumbered, target_lengths)
    if len(labels) != (batch[0] if batch else 1):
        return NotImplemented
    columns = _renumber(labels, int(blank))
    if columns.min() < 0 or columns.max() >= classes:
        return NotImplemented
    columns = upload(columns, device)

    def merge(rows: Tensor, samples: Tensor) -> Tensor:
        return _merge(upcast(rows), columns[samples])

    merged = map_rows(merge, torch.arange(len(labels), device=device).expand(log_probs.shape[:-1]))
    targets = renumbered.to(targets.device)
    return function(merged, targets, input_lengths, target_lengths, min(blank, 1), *rest, **options)


def _labels_by_sample(targets: Tensor, target_lengths: object) -> list[Tensor]:
    """Returns a view of padded or concatenated `targets` for each sample, if the lengths fit."""
    given = torch.as_tensor(target_lengths, device="cpu")
    if given.dtype not in _INTEGERS or (given < 0).any():
        return []
    lengths = given.flatten().tolist()
    if targets.shape == (sum(lengths),):
        return list(targets.split_with_sizes(lengths))
    if targets.ndim == 2 and len(targets) == len(lengths) and (given <= targets.shape[1]).all():
        return [row[:length] for row, length in zip(targets, lengths, strict=True)]
    return []


def _renumber(labels: list[Tensor], blank: int) -> Tensor:
    """Returns equally many distinct classes for each sample. Its labels become positions there."""
    lists = [own.long().tolist() for own in labels]
    width = max(len({0, blank, *own}) for own in lists)
    columns = []
    for view, own in zip(labels, lists, strict=True):
        # Class 0 stays first, since PyTorch chooses cuDNN only if that is the blank.
        kept = list(dict.fromkeys([0, blank, *own, *range(width)]))[:width]
        positions = {label: position for position, label in enumerate(kept)}
        view.copy_(view.new_tensor([positions[label] for label in own]))
        columns.append(kept)
    return torch.tensor(columns, device="cpu")


class _Merge(torch.autograd.Function):
    """Returns the `columns` of each row, followed by the `logsumexp` of its others.

    Each pass allocates the size of `rows` once, where autograd would do so several times.
    """

    @staticmethod
    def forward(ctx: Any, rows: Tensor, columns: Tensor) -> Tensor:
        others = rows.scatter(-1, columns, torch.finfo(rows.dtype).min)  # -inf could give NaN
        largest = others.amax(-1, keepdim=True)
        total = others.sub_(largest).exp_().sum(-1, keepdim=True).log_().add_(largest)
        ctx.save_for_backward(rows, columns, total)
        return torch.cat([rows.gather(-1, columns), total], -1)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None]:
        rows, columns, total = ctx.saved_tensors
        grad_rows = (rows - total).exp_().mul_(grad[..., -1:])
        return grad_rows.scatter_(-1, columns, grad[..., :-1]), None


_merge: Transform = compat.raw_apply(_Merge)
