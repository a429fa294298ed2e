"""The state behind a `Step`, which its autograd graph keeps after the `with` block.

    with context.step(lengths) as step:     # in_block
        loss = step.mean(y)                 # awaits_backward
    loss.backward()                         # in_backward

In any of the three, the step may communicate: a checkpoint repeats its attention in the last.
"""

from __future__ import annotations

import dataclasses
import weakref
from collections import Counter
from collections.abc import Hashable
from typing import Protocol

import torch
from torch import Tensor

from seqsync import _packages
from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core.attention.choice import AttentionChoice
from seqsync.torch._core.attention.head_exchange import HeadExchanges
from seqsync.torch._core.averaging.backward import BackwardPasses
from seqsync.torch._core.averaging.gradients import from_shard
from seqsync.torch._core.gpu.cudnn_plans import KernelChoices
from seqsync.torch._core.jobs import Jobs
from seqsync.torch._core.settings import Settings
from seqsync.torch._internals import compat
from seqsync.torch._kernels.options import Backward
from seqsync.torch._plan.schedule import Schedule
from seqsync.torch._plan.shapes import Batch, Layer
from seqsync.torch._transport.job import Job
from seqsync.torch._transport.layout import Layout


class CallHooks(Protocol):
    """The points at which a step returns to the call of a parallelized model that has begun it."""

    def before_attention(self, device: torch.device) -> None: ...

    def after_backward(self) -> None: ...


class Dropout:
    """What the steps of one context have drawn."""

    def __init__(self) -> None:
        self.used_local_rng = False  # in the latest forward pass
        self.other_masks = 0  # how many masks have differed from those of one process
        self.cause = ""  # of the first of them, with the model's line

    def note_other_masks(self, cause: str) -> None:
        if not self.other_masks:
            self.cause = f"{cause} at {_packages.caller_line()}"
        self.other_masks += 1

    @property
    def has_other_masks(self) -> bool:
        return self.other_masks > 0

    def check_repeatable(self, jobs: Jobs) -> None:
        """Raises if the forward pass that ends here is a recomputation with other dropout."""
        if self.used_local_rng and compat.in_backward():
            error = outer_checkpoint_error("cannot repeat its dropout")
            jobs.abort(error)  # a rank without tokens has drawn nothing
            raise error


def outer_checkpoint_error(problem: str) -> UnsupportedError:
    return UnsupportedError(
        f"a checkpoint around the whole model or step {problem}; checkpoint its layers, for "
        "example with gradient_checkpointing_enable()"
    )


@dataclasses.dataclass(eq=False)
class StepState:
    """A batch, its layout, and how far its passes have come. Creating it is collective."""

    batch: Batch
    settings: Settings
    jobs: Jobs
    backward: BackwardPasses
    dropout: Dropout
    keeps_attention: bool
    kernel_choices: KernelChoices

    def __post_init__(self) -> None:
        self.group = self.jobs.group
        # Shards keep the layout of the first plan, even if a later plan has another.
        self.layout = self.jobs.plan(self.batch).layout
        self.layer_calls: Counter[Layer] = Counter()  # of the forward pass
        self.attention_choices: dict[Hashable, AttentionChoice] = {}
        self.kernel_backwards: list[list[Backward]] = []  # of each attention call on the device
        # Those calls, by their kernel and by whether the script's own function has called it.
        self.kernels: Counter[tuple[str, bool]] = Counter()
        self.schedules: dict[Layer, tuple[Layout, Schedule, HeadExchanges]] = {}  # on the device
        self.in_block = True
        self.awaits_backward = False
        self.aborted = False
        self.call_ref: weakref.ref[CallHooks] | None = None  # of a parallelized model

    def resume(self, layer: Layer | None = None) -> Job:
        """Returns the job, with this step's batch planned and `layer` registered. Collective."""
        job = self.jobs.current
        is_new_layer = layer is not None and layer not in job.layers
        if job.batch != self.batch or is_new_layer:
            return self.jobs.plan(self.batch, layer)
        return job

    def count_call(self, layer: Layer, device: torch.device) -> None:
        """Counts an attention call, unless it is a recomputation, which needs no more memory."""
        if not self.in_backward:
            calls = self.layer_calls[layer] + 1
            self.layer_calls[layer] = calls
            self.jobs.record_layer(layer, calls)
            if call := self.call_ref and self.call_ref():
                call.before_attention(device)

    def check_open(self) -> None:
        if self.aborted or not (self.in_block or self.awaits_backward or self.in_backward):
            raise Error("the step has ended; begin another with Context.step")

    def leave_block(self, error: BaseException | None) -> None:
        """Ends the forward pass. The daemon's step stays open if a backward pass may follow."""
        self.in_block = False
        if error is not None:
            self.aborted = True
            self.jobs.abort(error)
            return
        if not self.awaits_backward:
            self.jobs.commit()
        self.dropout.check_repeatable(self.jobs)

    @property
    def in_backward(self) -> bool:
        return self.backward.has_entered(self)

    def check_in_backward(self) -> None:
        """Raises if autograd has got inside the step without passing one of its outputs."""
        if not self.in_backward:
            raise from_shard()

    def watch(self, output: Tensor) -> Tensor:
        """Returns `output`, with a hook through which a backward pass enters this step."""
        if output.requires_grad:
            self.awaits_backward = True
            output.register_hook(self.enter_backward)
        return output

    def enter_backward(self, _: Tensor | None = None) -> None:
        if self.aborted or self.jobs.current.session.closed:
            raise Error("backward() reached a step that has failed, or whose context was closed")
        self.backward.enter(self)

    def leave_backward(self) -> None:
        self.awaits_backward = False
        call = self.call_ref() if self.call_ref else None
        if call:
            call.after_backward()
