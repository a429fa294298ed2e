"""Keeps the padding that `per_rank_batches` adds out of the router logits of a mixture of experts.

They have a row for each token of the global batch. A model's head computes the router loss from
all rows that its attention mask does not exclude, and packs have no mask:

    rank 0: [1, 90], rank 1: [1, 30]  ->  the batch [2, 90]  ->  router logits [120, experts]
"""

from __future__ import annotations

import torch
from torch import Tensor
from transformers.utils import ModelOutput

from seqsync.torch._models.family import Samples
from seqsync.torch._models.transformers.scope import Pass
from seqsync.torch._sharded.tensor import full_tensor


def for_head(outputs: object, shared: Pass) -> None:
    """Changes the `outputs` of a backbone, which a model inside the call gets."""
    if not shared.has_attention_mask:  # which has an entry for each row, and excludes the padding
        _keep_rows(outputs, shared, rank=None)


def for_caller(outputs: object, shared: Pass, rank: int) -> None:
    """Changes the `outputs` of the outermost model.

    Under a trainer, the head runs outside the call, with this rank's mask and labels. It then gets
    this rank's rows alone.
    """
    _keep_rows(outputs, shared, rank if shared.has_outer_loss else None)


def _keep_rows(outputs: object, shared: Pass, rank: int | None) -> None:
    """Keeps the rows of the tokens that `rank` has passed, or with None any rank."""
    samples = shared.samples
    if samples is None or shared.batch_shape is None or not isinstance(outputs, ModelOutput):
        return
    layers = outputs.get("router_logits")
    if not layers or (rank is None and samples.tokens is None):
        return
    is_kept = shared.original_tokens(shared.batch_shape)
    if rank is not None:
        is_kept = is_kept & (_owners(samples) == rank)[:, None]
    rows = is_kept.flatten().nonzero().flatten()

    def select(logits: object) -> object:
        if not isinstance(logits, Tensor) or logits.shape[-2:-1] != (is_kept.numel(),):
            return logits  # a dense layer has none, or an inner model has selected them
        return full_tensor(logits).index_select(-2, rows.to(logits.device))

    outputs["router_logits"] = tuple(map(select, layers))


def _owners(samples: Samples) -> Tensor:
    """Returns the rank of each sample."""
    return torch.repeat_interleave(torch.tensor(samples.counts, device="cpu"))
