"""Makes an existing model sequence-parallel."""

from __future__ import annotations

import contextlib
import sys
from typing import TypeVar

from torch import nn

from seqsync.errors import Error, UnsupportedError
from seqsync.torch import _compat
from seqsync.torch._core.context import Context
from seqsync.torch._models.adapter import Adapter
from seqsync.torch._models.diffusers import Diffusion, plan_of

M = TypeVar("M", bound=nn.Module)


def parallelize(
    model: M,
    *,
    per_rank_batches: bool = False,
    check: bool = True,
    placement: str = "auto",
    split: str = "auto",
    min_ranks: int = 0,
    average_gradients: bool = True,
) -> M:
    """Splits the sequences of every call of a model over all ranks.

    Loss, outputs and gradients are those of one process. All ranks call this, and get the
    parameters and buffers of rank 0.

    Args:
        model: A module that is, or contains, one model of transformers, one of diffusers with a
            `_cp_plan`, or Open-Sora's MMDiT.
        per_rank_batches: Each rank passes its own samples, which form one global batch. By
            default every rank passes the same whole batch and gets the random state of rank 0.
        check: At the first call, compare the split model with the whole one on a short sample.
        placement: See `Context`.
        split: See `Context`.
        min_ranks: See `Context`.
        average_gradients: See `Context`.

    Returns:
        `model`, changed in place. It gains the method `no_sync` of `Context`. Its copies and
        pickles stay parallelized.

    Raises:
        Error: As for `Context`, or the model is already parallelized. A call of the model raises it
            if the ranks pass different batches.
        UnsupportedError: Here or in a call, if a module cannot be computed exactly, or its library
            is too old.

    Example:
        model = seqsync.torch.parallelize(model)
        for batch in loader:
            model(**batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    """
    if Adapter.of(model):
        raise Error("the model is already parallelized; call parallelize once")
    if min_ranks and per_rank_batches:
        raise UnsupportedError(
            "per_rank_batches cannot be combined with min_ranks, because a failed rank would take "
            "its samples with it; pass the whole batch on every rank"
        )
    found = _supported(model)
    if len(found) != 1:
        names = ", ".join(type(module).__name__ for module, _ in found)
        raise UnsupportedError(
            f"{type(model).__name__} contains several models ({names}); parallelize each of them"
            if found
            else f"{type(model).__name__} is not a transformers model, a diffusers model with a "
            "_cp_plan (all but Wan and Flux need diffusers 0.36 or later) or Open-Sora's MMDiT; "
            "write its attention with seqsync.torch.Context"
        )
    context = Context(
        model,
        placement=placement,
        split=split,
        same_rng=not per_rank_batches,
        min_ranks=min_ranks,
        average_gradients=average_gradients,
    )
    inner, family = found[0]
    family(inner, context, per_rank_batches, check).install()
    if not hasattr(model, "no_sync"):
        vars(model)["no_sync"] = context.no_sync
    return model


def unsplit(model: nn.Module) -> contextlib.AbstractContextManager[None]:
    """Lets a parallelized model run whole, so that one rank can call it alone.

    Args:
        model: A model from `parallelize`.

    Returns:
        A context manager, inside which calls of the model do not communicate.

    Raises:
        Error: The model is not parallelized.

    Example:
        model = seqsync.torch.parallelize(model)
        if seqsync.torch.rank() == 0:
            with seqsync.torch.unsplit(model), torch.no_grad():
                print(model(**next(iter(loader))).loss)
    """
    if adapter := Adapter.of(model):
        return adapter.unsplit()
    raise Error(f"{type(model).__name__} is not parallelized")


def _supported(module: nn.Module) -> list[tuple[nn.Module, type[Adapter]]]:
    """The outermost models in `module` that have an adapter."""
    transformers = sys.modules.get("transformers")
    if transformers and isinstance(module, transformers.PreTrainedModel):
        _compat.require("transformers")
        from seqsync.torch._models.transformers.adapter import Transformers

        return [(module, Transformers)]
    if type(module).__module__.startswith("diffusers."):
        _compat.require("diffusers")
    if plan_of(module):
        return [(module, Diffusion)]
    return [found for child in module.children() for found in _supported(child)]
