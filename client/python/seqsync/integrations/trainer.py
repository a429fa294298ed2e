"""`parallelize(trainer)`, for the Trainer of transformers and those of TRL."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any

import transformers.trainer
from accelerate import utils
from torch import Tensor, nn

import seqsync.torch
from seqsync.errors import UnsupportedError
from seqsync.integrations import require
from seqsync.integrations.accelerate import skip_first_batches

_MODELS = "model", "ref_model", "teacher_model"


def attach(trainer: Any, **options: Any) -> None:
    """`options` are those of `parallelize`."""
    args = trainer.args
    accelerator = trainer.accelerator
    sources = [x.__module__ for x in type(trainer).__mro__ if x.__module__.startswith("trl.")]
    for is_used, option in (
        (trainer.model_init is not None, "model_init"),
        (getattr(args, "train_sampling_strategy", "") == "batch_rebalance", "batch_rebalance"),
        (getattr(args, "use_vllm", False), "use_vllm"),
    ):
        if is_used:
            raise UnsupportedError(f"parallelize(trainer) does not support {option}; remove it")
    if sources:
        require("trl")
        _split_trl_head()
    for name in _MODELS:
        if isinstance(model := getattr(trainer, name, None), nn.Module):
            seqsync.torch.parallelize(model, accelerator=accelerator, **options)
    vars(transformers.trainer)["skip_first_batches"] = skip_first_batches  # for resuming
    size = accelerator.cp_size
    total = trainer.get_total_train_batch_size
    flops = trainer.floating_point_ops
    trainer.get_total_train_batch_size = lambda args: total(args) // size
    trainer.floating_point_ops = lambda inputs: flops(inputs) / size  # all processes add theirs
    first = trainer.gather_function  # is bound to the method of a plain accelerator
    trainer.gather_function = functools.partial(
        accelerator.gather_for_metrics, **getattr(first, "keywords", {})
    )
    if getattr(args, "generation_batch_size", None):  # GRPO and RLOO
        _count_generations(args, size, accelerator.num_processes)
    for name in ("training_step", "prediction_step") if sources else ():
        setattr(trainer, name, _gathering_groups(getattr(trainer, name), accelerator, sources))


def _count_generations(args: Any, size: int, groups: int) -> None:
    """The configuration has multiplied a process's batch by the number of processes."""
    args.generation_batch_size //= size
    counts = {"training": (args.generation_batch_size, args.num_generations)}
    if args.eval_strategy != "no":
        generations = getattr(args, "num_generations_eval", None) or args.num_generations
        counts["evaluation"] = args.per_device_eval_batch_size * groups, generations
    for phase, (samples, generations) in counts.items():
        if samples % generations:
            raise UnsupportedError(
                f"in {phase}, the {groups} groups of {size} ranks generate {samples} samples at a "
                f"time, which is no multiple of num_generations, {generations}; raise the "
                "batch size"
            )


def _gathering_groups(method: Callable[..., Any], accelerator: Any, sources: list[str]) -> Any:
    """TRL gathers rewards and completions with functions that know no accelerator."""

    @functools.wraps(method)
    def step(*args: Any, **kwargs: Any) -> Any:
        found = {
            (module, name): function
            for module in map(sys.modules.get, sources)
            for name in ("gather", "gather_object")
            if (function := getattr(module, name, None))
            if inspect.unwrap(function) is inspect.unwrap(getattr(utils, name))
        }
        for module, name in found:
            setattr(module, name, getattr(accelerator, name))
        try:
            return method(*args, **kwargs)
        finally:
            for (module, name), function in found.items():
                setattr(module, name, function)

    return step


@functools.cache
def _split_trl_head() -> None:
    """Newer versions of TRL fuse head and softmax in a function that treats each token alone."""
    function: Any = getattr(sys.modules.get("trl.kernels"), "ChunkedLogProbFunction", None)

    def on_parts(*args: Any) -> Any:
        # The inputs, the weight, the bias, and then labels and token IDs with a row for each token.
        terms = ["n*", "**", "*", *("n" + "*" * (getattr(x, "ndim", 1) - 1) for x in args[3:])]
        given = (term for term, x in zip(terms, args, strict=True) if isinstance(x, Tensor))
        pattern = f"{','.join(given)} -> n..."
        return seqsync.torch.register_rule(lambda *x: function.apply(*x), pattern)(*args)

    if function is not None:
        seqsync.torch.register_rule(function, on_parts)
