"""Decides whether a call waits for the other ranks or is offered to them.

Note [Which calls take turns]
A long call of an outermost module with a stack of layers takes turns if all ranks of its group make
it. A wrapper such as DDP says which calls train. All ranks must make those, so they wait for each
other. Any other call is offered (offers.py), and so is its backward pass. If the offer is withdrawn
or a turn fails, the call runs whole.

The tests of length and names here only choose between two routes that give the same result.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor, nn

from seqsync.torch._core import containers
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat, tree
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.batch_loop.adapter import process
from seqsync.torch._models.module_tree import has_stack, is_trainable
from seqsync.torch._models.unsplit_call import has_long_input
from seqsync.torch._sharded.call import running
from seqsync.torch._split import phases
from seqsync.torch._split.calls import parts
from seqsync.torch._split.model import watched
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.model.wrapped import VariableState
from seqsync.torch._split.phases import Phase
from seqsync.torch._split.short.tokens import is_longer_than_prompt
from seqsync.torch._split.state.reach import Reach
from seqsync.torch._split.waiting import offers

IN_EVAL_MODE = "it is in eval mode"
TRAINS_BESIDE_VAE = "it is outside torch.no_grad(), and can reach a tensor that needs a gradient"


class TrainerStep(NamedTuple):
    """Describes a part of a trainer in which all ranks are expected to make the same calls."""

    main: WatchedModel | None  # the model that it trains
    reads_only_loss: bool
    generates: bool = False  # its calls grow beyond their inputs, so each gets a turn


class VaeCall(NamedTuple):
    """Describes a call of `encode` or `decode`. See autoencoders.py."""

    part: nn.Module  # which names its offer, so that the two methods never meet
    nbytes: float  # that it needs at most if it runs whole, or 0 if a turn would save nothing
    is_grad_enabled: bool  # in the script, which then relies on frozen weights


class _Thread(threading.local):
    step: TrainerStep | None = None
    vae_call: VaeCall | None = None


thread = _Thread()


@contextlib.contextmanager
def inside(step: TrainerStep | None) -> Iterator[None]:
    outer = thread.step
    thread.step = step
    try:
        yield
    finally:
        thread.step = outer


def is_inside_call() -> bool:
    """Returns whether an outer call has chosen the route for all modules inside it."""
    if process.loop_turn or process.is_verifying or running.call:
        return True
    return phases.of_thread(Phase.WHOLE, *phases.BUSY) is not None


def is_traced() -> bool:
    """Returns whether the call is being recorded, for a compiler or as a CUDA graph."""
    if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():
        return True
    return bool(torch.jit.is_tracing() or torch.compiler.is_compiling())  # type: ignore[attr-defined,no-untyped-call]


def can_offer(run: VariableState) -> bool:
    """Returns whether this thread may offer a call. The ranks' other threads keep no order."""
    if run.calls() == "training" or not offers.are_possible():
        return False
    return thread.step is not None or phases.is_for_main_thread()


def may_split_recomputation(model: WatchedModel) -> bool:
    """Returns whether a call inside the script's backward pass is one with a pass of its own.

    A reentrant checkpoint makes such a call, and so does a loss that caches its gradients.
    """
    if not torch.is_grad_enabled() or model.communicates or model.reducer.is_due:
        return False
    return can_offer(model.run) and not compat.in_non_reentrant_recomputation()


def doubt(model: WatchedModel, module: nn.Module, is_wrapped: bool, inputs: Inputs) -> str | None:
    """Returns why other ranks may not make a call with gradients, or no backward pass follow."""
    if thread.step and thread.step.main is model:
        return None
    if model.reducer.must_be_called and not is_wrapped:
        return "it does not go through the model's wrapper"
    if thread.step and not (is_wrapped or model.communicates):
        return "it is not the trainer's own model"
    beside = []
    if not is_trainable(module):
        if any(x.requires_grad for x in tensors_of(inputs).values()):
            return None
        beside = _trainable_beside(module)
        if not beside:
            return "it has no trainable weight"
    is_training = any(x.training for x in (*beside, *tree.modules(module)))
    return None if is_training else IN_EVAL_MODE


def _trainable_beside(module: nn.Module) -> list[nn.Module]:
    """Returns the trainable modules that a frozen one uses, such as a LoRA."""
    return [x for x in Reach(module).modules if is_trainable(x)]


def is_worth_offering(model: WatchedModel | None, module: nn.Module, inputs: Inputs) -> bool:
    """Returns whether this rank's call, or that of another rank at the same line, may be long."""
    if thread.step or thread.vae_call:
        return inputs.get("past_key_values") is None
    if not has_long_input(inputs) or _has_cache(inputs):
        return False
    if model and module in (*model.meetings.offered, *model.changing, *model.layers):
        return True
    tensors = tensors_of(inputs).values()
    if any(x.is_meta for x in tensors):
        return False
    needs_gradient = torch.is_grad_enabled() and (
        is_trainable(module) or any(x.requires_grad for x in tensors)
    )
    if not has_stack(module) or (parts.is_part_of_frozen_model(module) and not needs_gradient):
        return False
    if offers.has_been_long(type(module).__name__, is_longer_than_prompt(inputs)):
        return True
    return _gets_training_batches(module, needs_gradient)


def _gets_training_batches(module: nn.Module, needs_gradient: bool) -> bool:
    """Returns whether `module` seems to get the samples of the training, which may be long."""
    trained = [x for x in watched.models() if x.has_trained or x.reducer.must_be_called]
    if not trained:
        is_training = torch.is_grad_enabled() and module.training
        return needs_gradient or (is_training and bool(_trainable_beside(module)))
    # A reference model, an average of the weights and most teachers get the trained model's inputs.
    return any(x.trains_one_like(module) for x in trained)


def _has_cache(inputs: Inputs) -> bool:
    """Returns whether a call decodes. A turn would have to send its whole KV cache."""
    return any(is_cache(name, x) for name, x in inputs.items())


def is_cache(name: str, x: object) -> bool:
    is_given = not (x is None or x is False or isinstance(x, Tensor))
    return containers.is_kv_cache(x) or (is_given and ("cache" in name or "past" in name))
