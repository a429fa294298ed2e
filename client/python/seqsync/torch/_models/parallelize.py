"""Makes an existing model sequence-parallel."""

from __future__ import annotations

import contextlib
import sys
from typing import TypeVar

from torch import nn

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core.context import Context
from seqsync.torch._models.adapter import Adapter
from seqsync.torch._models.diffusers import Diffusion, is_open_sora

M = TypeVar("M", bound=nn.Module)


def parallelize(
    model: M,
    *,
    per_rank_batches: bool = False,
    check: bool = True,
    placement: str = "auto",
    split: str = "auto",
    min_ranks: int = 0,
) -> M:
    """Splits the sequences of every call of `model` over all ranks. Changes and returns `model`.

    Loss, outputs and gradients are those of one process. `model` is, or contains, one model of
    transformers, one of diffusers with a `_cp_plan`, or Open-Sora's MMDiT. All ranks call this,
    and get the parameters of rank 0.

    Args:
        per_rank_batches: Each rank passes its own samples, which form one global batch. By
            default every rank passes the same whole batch and gets the random state of rank 0.
        check: At the first call, compare the split model with the whole one on a short sample.
        placement, split, min_ranks: See `Context`.

    Raises:
        seqsync.UnsupportedError: Here or in a call, if a module cannot be computed exactly.
    """
    if any(hasattr(module, "_seqsync") for module in model.modules()):
        raise Error("the model is already parallelized; call parallelize once")
    if min_ranks and per_rank_batches:
        raise UnsupportedError(
            "per_rank_batches cannot be combined with min_ranks, because a lost rank would take "
            "its samples with it; pass the whole batch on every rank"
        )
    found = _supported(model)
    if len(found) != 1:
        names = ", ".join(type(module).__name__ for module, _ in found)
        raise UnsupportedError(
            f"{type(model).__name__} contains several models ({names}); parallelize each of them"
            if found
            else f"{type(model).__name__} is not a transformers model, a diffusers model with a "
            "_cp_plan or Open-Sora's MMDiT; write its attention with seqsync.torch.Context"
        )
    context = Context(
        model, placement=placement, split=split, same_rng=not per_rank_batches, min_ranks=min_ranks
    )
    inner, family = found[0]
    adapter = family(inner, context, per_rank_batches, check)
    adapter.install()
    vars(inner)["_seqsync"] = adapter
    if not hasattr(model, "no_sync"):
        vars(model)["no_sync"] = context.no_sync
    return model


def unsplit(model: nn.Module) -> contextlib.AbstractContextManager[None]:
    """Inside the block, a parallelized model runs whole, so that one rank can call it alone."""
    for module in model.modules():
        if isinstance(adapter := vars(module).get("_seqsync"), Adapter):
            return adapter.unsplit()
    raise Error(f"{type(model).__name__} is not parallelized")


def _supported(module: nn.Module) -> list[tuple[nn.Module, type[Adapter]]]:
    """The outermost models in `module` that have an adapter."""
    transformers = sys.modules.get("transformers")
    if transformers and isinstance(module, transformers.PreTrainedModel):
        from seqsync.torch._models.transformers.adapter import Transformers

        return [(module, Transformers)]
    if (
        getattr(type(module), "_cp_plan", None)
        or vars(module).get("_cp_plan")
        or is_open_sora(module)
    ):
        return [(module, Diffusion)]
    return [found for child in module.children() for found in _supported(child)]
