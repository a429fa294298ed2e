"""Gives turns to a training loop of one's own."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

from torch import Tensor, nn

from seqsync import _patches
from seqsync.errors import Error, UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._models.turn.adapter import process
from seqsync.torch._modes.batch_loop import checks
from seqsync.torch._modes.batch_loop.rotation import Rotation
from seqsync.torch._plan.workload import Speeds

B = TypeVar("B")

_after_early_exit = contextlib.ExitStack()  # refuses to step on a part of the gradients


def turns(
    model: nn.Module | Sequence[nn.Module],
    batch: B,
    *,
    cp_size: int | None = None,
    placement: str = "auto",
    split: str = "auto",
    transport: Any = "auto",
    speeds: Speeds | None = None,
    keep_attention: bool = False,
    tile_tokens: int | None = None,
) -> Iterator[B]:
    """Yields the batch of each rank of a group, so that the group computes it split. Collective.

    This is for a data-parallel script, which keeps its sampler, its seeds, and its DDP, FSDP2 or
    ZeRO. Put the forward and the backward pass inside the loop, and the optimizer's step after it.
    The gradients are then those of the script without the loop. Do not call `parallelize`.

    In each turn, all ranks have the global random streams of the batch's rank, and every backward
    pass is divided by the number of turns. Outside the loop, the model runs whole and does not
    communicate, so one rank may validate or sample alone.

    Args:
        model: The model, in its wrapper if it has one, or a list of models.
        batch: This rank's batch. It may be any picklable value, of any size on each rank.
        cp_size: The number of consecutive ranks that form a group. By default all form one.
        placement: As for `parallelize`. Like the next options, it counts at a model's first turn.
        split: As for `parallelize`.
        transport: As for `parallelize`.
        speeds: As for `parallelize`.
        keep_attention: As for `parallelize`.
        tile_tokens: As for `parallelize`.

    Returns:
        An iterator over the batches of the group. That of its first rank comes last.

    Raises:
        Error: The model is from `parallelize`, or `cp_size` does not divide the world size.
        UnsupportedError: The batch cannot be sent, or the script steps an optimizer or clears
            gradients between two turns.

    Example:
        for own_batch in loader:
            for batch in seqsync.torch.turns(model, own_batch):
                model(**batch).loss.backward()
    """
    models = [model] if isinstance(model, nn.Module) else list(model)
    if not models or not all(isinstance(each, nn.Module) for each in models):
        raise Error(f"turns takes a torch.nn.Module or a list of them, not {type(model).__name__}")
    options = {"placement": placement, "split": split, "transport": transport, "speeds": speeds}
    options |= {"keep_attention": keep_attention, "tile_tokens": tile_tokens}
    rotation = Rotation(models, cp_size, **options)
    return _scaled_turns(rotation, batch)


def _scaled_turns(rotation: Rotation, batch: B) -> Iterator[B]:
    _after_early_exit.close()
    try:
        with _patches.autograd_engine.wrapped(functools.partial(_run_backward, rotation)):
            yield from rotation.turns(batch)
    except GeneratorExit:  # Python would ignore an exception here
        if (rotation.index or rotation.passes) and not rotation.is_complete:
            remedy = "finish the loop over seqsync.torch.turns"
            _after_early_exit.enter_context(checks.refusing_steps(lambda: False, remedy))
        raise


def _run_backward(
    rotation: Rotation,
    run: Callable[..., object],
    roots: Sequence[object],
    gradients: Sequence[Tensor],
    *args: object,
    **kwargs: object,
) -> object:
    """Divides the script's backward passes by the number of turns."""
    # The pass of a reentrant checkpoint starts from gradients that have been divided.
    # A layer may take its own derivative, inside the model's call.
    is_inner = compat.in_backward() or rotation.is_in_call
    if not kwargs["accumulate_grad"] or is_inner or process.is_verifying:
        return run(roots, gradients, *args, **kwargs)
    if any(gradient is None or gradient.numel() != 1 for gradient in gradients):
        raise UnsupportedError(
            "inside seqsync.torch.turns, backward() must start from a scalar loss, since a given "
            "gradient may or may not have been divided by the number of turns"
        )
    with rotation.backward_pass():
        return run(roots, tuple(x / rotation.size for x in gradients), *args, **kwargs)
