"""Makes an existing model sequence-parallel."""

from __future__ import annotations

import contextlib
import importlib
import sys
from typing import Any, TypeVar

from torch import nn

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core import replicas
from seqsync.torch._core.context import Context
from seqsync.torch._core.rounds import Intent
from seqsync.torch._models.adapter import Adapter
from seqsync.torch._models.report import Report, describe_link
from seqsync.torch._plan.workload import Speeds

M = TypeVar("M")


def parallelize(
    model: M,
    *,
    per_rank_batches: bool = False,
    check: bool = True,
    placement: str = "auto",
    split: str = "auto",
    min_ranks: int = 0,
    average_gradients: bool = True,
    cp_size: int | None = None,
    accelerator: Any = None,
    transport: Any = "auto",
    speeds: Speeds | None = None,
    wire_format: str = "f32",
) -> M:
    """Splits the sequences of every call of a model over all ranks, or over groups of them.

    Loss, outputs and gradients are those of one process. All ranks call this, and get the
    parameters and buffers of rank 0.

    Args:
        model: Any module, or a Trainer of transformers or TRL before its `train()`.
        per_rank_batches: Each rank passes its own samples, which form one global batch. By
            default every rank passes the same whole batch and gets the random state of rank 0.
        check: Has no effect. Every call sees each operator that mixes tokens.
        placement: See `Context`.
        split: See `Context`.
        min_ranks: See `Context`.
        average_gradients: See `Context`.
        cp_size: So many consecutive ranks form a group, which shares a batch and a random state.
            Gradients are averaged over the groups, as in DDP. The default is one group.
        accelerator: An `accelerate.Accelerator` that has not prepared its data loaders yet. From
            then on it treats each group as one process.
        transport: See `Context`.
        speeds: See `Context`.
        wire_format: See `Context`.

    Returns:
        `model`, changed in place. A module gains the method `no_sync` of `Context`. Its copies and
        pickles stay parallelized.

    Raises:
        Error: As for `Context`, or the model is already parallelized. A call of the model raises it
            if the ranks pass different batches.
        UnsupportedError: As for `Context`, or in a call that cannot be computed exactly.

    Example:
        model = seqsync.torch.parallelize(model)
        for batch in loader:
            model(**batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    """
    options: dict[str, Any] = {
        "placement": placement,
        "split": split,
        "cp_size": cp_size,
        "min_ranks": min_ranks,
        "average_gradients": average_gradients,
        "transport": transport,
        "speeds": speeds,
        "wire_format": wire_format,
    }
    is_trainer = _is_trainer(model)
    if per_rank_batches and (is_trainer or accelerator is not None):
        raise UnsupportedError(
            "with a trainer or an accelerator, the ranks of a group share a batch; for "
            "per_rank_batches, pass the model alone"
        )
    if is_trainer:
        importlib.import_module("seqsync.integrations.trainer").attach(model, **options)
        return model
    if not isinstance(model, nn.Module):
        raise Error(
            f"parallelize takes a torch.nn.Module or a Trainer of transformers, not "
            f"{type(model).__name__}; Lightning has seqsync.integrations.lightning.SeqSyncStrategy"
        )
    if Adapter.of(model):
        raise Error("the model is already parallelized; call parallelize once")
    if min_ranks and per_rank_batches:
        raise UnsupportedError(
            "per_rank_batches cannot be combined with min_ranks, because a failed rank would take "
            "its samples with it; pass the whole batch on every rank"
        )
    context = Context(model, same_rng=not per_rank_batches, **options)
    _install_adapter(context, per_rank_batches, is_elastic=bool(min_ranks))
    if accelerator is not None:
        importlib.import_module("seqsync.integrations.accelerate").attach(accelerator, model)
    return model


def _is_trainer(value: object) -> bool:
    """Returns whether `value` is a Trainer of transformers, without importing that library."""
    trainer_class = getattr(sys.modules.get("transformers.trainer"), "Trainer", None)
    return trainer_class is not None and isinstance(value, trainer_class)


def _install_adapter(context: Context, per_rank: bool, is_elastic: bool) -> None:
    model = context.module
    adapter = Adapter(context, per_rank)
    if adapter.samples_differ:
        replicas.check_not_lazy(model, "ranks that have different samples")
    adapter.install()
    if not is_elastic:  # a first round, after which a rank that calls a submodule alone is noticed
        adapter.reads.serve(Intent.CONTINUE)
    if not hasattr(model, "no_sync"):
        vars(model)["no_sync"] = context.no_sync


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
    return Adapter.needed(model).unsplit()


def explain(model: nn.Module) -> Report:
    """Prints how the calls of a model's last step were split, and for which link speed.

    It needs no communication.

    Args:
        model: A model from `parallelize`.

    Returns:
        A named tuple. `split_share` is the share of the FLOPs of matrix products, convolutions and
        attention that ran on parts, among those that the step has counted. `bytes_moved` is what
        this rank has received in the last split call, besides the K/V of attention. `gathers` lists
        the `operator`, `source` line and `bytes` of every gather of that call, the largest first.
        It has further attributes. `unsplit` lists the `module`, `reason` and number of `calls` that
        ran unsplit. `kernels` lists the gathers for kernels, whose FLOPs are unknown, and
        `other_layers` the layers outside the step's calls. `activation_share` estimates what this
        rank keeps for the backward pass over what one process keeps, or is None if that was not
        counted. It is from training step `measured_step`, the latest power of two.

    Raises:
        Error: The model is not parallelized, or has not been called.

    Example:
        model = seqsync.torch.parallelize(model)
        model(**next(iter(loader)))
        seqsync.torch.explain(model)
    """
    adapter = Adapter.needed(model)
    if adapter.record.is_empty:
        raise Error(f"{type(model).__name__} has had no split call yet")
    call = adapter.latest
    report = adapter.record.report(adapter.context.module, call)
    print(report)
    if call and (speeds := call.runtime.jobs.planned_for):
        print(describe_link(speeds, is_given=bool(call.context.speeds.bandwidth)))
    return report
