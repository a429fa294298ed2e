"""Runs one forward pass of a parallelized model as steps of its context.

The explicit API names its batch first. A model shows its lengths and masks only at each attention
call, and may have several kinds of them. So a call begins steps as it meets them:

    with call.running(device, streams_differ):
        planned = call.plan(lengths, masks, "zigzag")   # at each attention call
        call.end(loss)
        call.watch(loss)                                # a backward pass enters all steps here
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import weakref
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.utils.hooks import unserializable_hook

from seqsync.torch._core import out_of_memory, streams
from seqsync.torch._core.consistency import replicas
from seqsync.torch._core.context import Context, checked_sizes
from seqsync.torch._core.gpu import unlike_gpus
from seqsync.torch._core.jobs import ZIGZAG_SEQUENCES
from seqsync.torch._core.options import DEFAULT_OPTIONS, CallOptions
from seqsync.torch._core.readings import Readings
from seqsync.torch._core.step import Step
from seqsync.torch._internals import compat
from seqsync.torch._plan.mask import Mask, is_window
from seqsync.torch._plan.shapes import LAYER_MASKS_MAX
from seqsync.torch._transport.group import register_hook
from seqsync.torch._transport.layout import Layout
from seqsync.torch._transport.memory import Download, checksum


class Planned(NamedTuple):
    """Where an attention call runs."""

    step: Step
    layout: Layout  # which rank holds which tokens of the step
    mask: Mask | None  # of the layer, in place of those of the step


class Call:
    """One split forward pass of a model, with a step for each shape of attention in it.

    Its autograd graph refers to it, so it must hold no tensor of that graph.
    """

    shares: tuple[int, ...] = ()  # of the ranks, if `single` has GPUs of unequal memory or speed

    def __init__(self, context: Context, options: CallOptions = DEFAULT_OPTIONS) -> None:
        self.context = context
        self.options = options
        self.runtime = context.runtime
        self.group = self.runtime.group
        self.in_forward = True
        self.readings = Readings()
        self.unlike_gpus: unlike_gpus.UnlikeGpus | None = None
        self._grad_enabled = torch.is_grad_enabled()
        self._steps: list[Step] = []
        self._planned: dict[tuple[tuple[int, ...], Mask | tuple[Mask, ...]], Planned] = {}
        self.at_end = contextlib.ExitStack()  # unwinds at the end of the forward pass
        self._output_gradients: _GradientSummary | None = None
        self._seed = checksum(torch.get_rng_state()) + (self.runtime.step_count << 32)

    @contextlib.contextmanager
    def running(self, device: torch.device, streams_differ: bool) -> Iterator[None]:
        """Encloses the forward pass. An exception in it ends the job on all ranks."""
        self.runtime.dropout.used_local_rng = False
        self.runtime.in_split_call = True
        try:
            with streams.common(self.group, device, streams_differ), self.at_end:
                self.unlike_gpus = unlike_gpus.find(self.group, device)
                with out_of_memory.on_all_ranks(self.runtime, device):
                    yield
                self.runtime.dropout.check_repeatable(self.runtime.jobs)
        except BaseException as error:
            self.abort(error)
            raise
        finally:
            self.in_forward = False
            self.runtime.in_split_call = False

    @contextlib.contextmanager
    def layer_stream(self, device: torch.device, layer: int) -> Iterator[None]:
        """In an elastic job, the random stream of a layer follows from the number of steps, so
        that checkpoints of commit a3e76d3 go on with the same attention dropout."""
        if not self.runtime.min_ranks:
            yield
            return
        with streams.seeded(device, self._seed + layer, 0) as usage:
            with unlike_gpus.shared_draws(self.group, device):
                yield
        self.runtime.dropout.used_local_rng |= usage.was_used

    @compat.unrecorded
    def plan(self, lengths: Sequence[int], masks: Sequence[Mask], placement: str) -> Planned:
        """Returns where attention over these sequences runs. Collective.

        `placement` applies unless the user has chosen one.
        """
        # Thousands of packed documents have one mask, which is then hashed only once.
        key = tuple(lengths), _single_mask(masks) or tuple(masks)
        if key not in self._planned:
            shared = self._shared(tuple(lengths), masks)
            self._planned[key] = shared or self._begin(lengths, masks, placement)
        return self._planned[key]

    def _shared(self, lengths: tuple[int, ...], masks: Sequence[Mask]) -> Planned | None:
        """Returns an earlier step that can run `masks` as the mask of a layer, if there is one.

        Layers with and without a sliding window alternate, and so share a step.
        """
        mask = _single_mask(masks)
        if mask is None or not self._has_room_for(mask):
            return None
        for step in self._steps:
            batch = step.state.batch
            batch_mask = _single_mask(batch.masks)
            if batch_mask is None or tuple(batch.lengths) != lengths:
                continue
            if is_window(mask) or is_window(batch_mask):
                return Planned(step, step.state.layout, mask)
        return None

    def _has_room_for(self, mask: Mask) -> bool:
        """Returns whether the job stays within its number of layer masks with `mask`."""
        masks = {planned.mask for planned in self._planned.values()}
        masks.update(layer.mask for layer in self.runtime.jobs.layers)
        masks.add(mask)
        masks.discard(None)
        return len(masks) <= LAYER_MASKS_MAX

    def _begin(self, lengths: Sequence[int], masks: Sequence[Mask], placement: str) -> Planned:
        """Begins a step. Only the first of a call is counted."""
        runtime = self.runtime
        if self.context.placement != "auto":
            placement = self.context.placement
        elif len(lengths) > ZIGZAG_SEQUENCES:
            placement = "auto"
        with torch.inference_mode(False), torch.set_grad_enabled(self._grad_enabled):
            if not self._steps:
                lengths = checked_sizes("lengths", lengths, 1)
                runtime.prepare(checks=self.options.weights)
            batch = runtime.jobs.describe(list(lengths), list(masks), [0] * len(masks), placement)
            batch = dataclasses.replace(batch, shares=self.shares)
            step = runtime.plan_step(batch) if self._steps else runtime.begin_step(batch)
        step.state.call_ref = weakref.ref(self)
        self._steps.append(self.at_end.enter_context(step))
        return Planned(step, step.state.layout, None)

    def before_attention(self, device: torch.device) -> None:
        """Precedes the launches of each attention call, for a subclass that observes them."""

    def end(self, loss: Tensor | None) -> None:
        """Ends the forward pass. `seqctl` shows the `loss`."""
        self.readings.verify()
        if not self._steps:  # for the gradient buckets
            self.plan([self.group.size], [Mask.full()], "contiguous")
        if loss is not None:
            self.runtime.jobs.loss.add(loss)

    @property
    def attended_tokens(self) -> set[int]:
        """The tokens of each of its kinds of attention, without skipped padding."""
        return {sum(lengths) for lengths, _ in self._planned}

    def attention_kernels(self) -> Counter[tuple[str, bool]]:
        """Returns the sum of `StepState.kernels` over this call's steps."""
        return sum((step.state.kernels for step in self._steps), Counter())

    def abort(self, cause: BaseException) -> None:
        self.runtime.jobs.abort(cause)

    def watch(self, x: Tensor) -> None:
        """Notes that a backward pass enters this call through `x`."""
        if x.requires_grad:
            for step in self._steps:
                step.state.awaits_backward = True
            register_hook(x, unserializable_hook(lambda _: self.enter_backward()))

    def enter_backward(self) -> None:
        if self._grad_enabled and compat.in_backward():
            self.runtime.overwrites.forget()
            for step in reversed(self._steps):
                step.state.enter_backward()

    def expect_equal_gradients(self, outputs: Sequence[Tensor]) -> None:
        """Has the backward pass check that all ranks compute one loss from the whole `outputs`."""
        self._output_gradients = _GradientSummary(self.runtime.has_rounded_inputs)
        # A bound method could not take the mark that `unserializable_hook` sets.
        hook = unserializable_hook(functools.partial(self._output_gradients.add))
        for output in outputs:
            if output.requires_grad:
                register_hook(output, hook)

    def after_backward(self) -> None:
        """Makes the checks that end a backward pass. Collective.

        That of `expect_equal_gradients` follows only the first pass.
        """
        self.readings.verify()
        summary = self._output_gradients
        self._output_gradients = None
        if summary is not None:
            replicas.check_output_gradients(self.group, summary.take())


class _GradientSummary:
    """Adds up the `replicas.summary` of each gradient that reaches an output."""

    def __init__(self, has_rounded_inputs: bool) -> None:
        self._has_rounded_inputs = has_rounded_inputs
        self._parts: list[Tensor | Download] = []  # They leave the GPU early, so nothing waits.

    def add(self, grad: Tensor | None) -> None:
        if grad is None or grad.is_complex():
            return
        summary = replicas.summary(grad, self._has_rounded_inputs)
        self._parts.append(Download(summary) if summary.is_cuda else summary)

    def take(self) -> Tensor:
        parts, self._parts = self._parts, []
        on_host = (x.wait() if isinstance(x, Download) else x for x in parts)
        return sum(on_host, torch.zeros(4, device="cpu"))


def _single_mask(masks: Sequence[Mask]) -> Mask | None:
    """Returns the mask that all sequences have, unless they differ or it lists areas."""
    mask = masks[0]
    if masks.count(mask) < len(masks) or mask.areas:
        return None
    return mask
