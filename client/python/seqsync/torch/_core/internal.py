"""All that adapters and `Elastic` use of `Context` and `Step` beyond the public API."""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.hooks import unserializable_hook

from seqsync._session import Session
from seqsync.torch import _compat
from seqsync.torch._core import replicas, streams
from seqsync.torch._core.context import ZIGZAG_SEQUENCES, Context
from seqsync.torch._core.step import Step
from seqsync.torch._plan.mask import Mask, is_window
from seqsync.torch._plan.shapes import LAYER_MASKS_MAX, Layer
from seqsync.torch._plan.workload import Speeds
from seqsync.torch._transport.group import Group, register_hook
from seqsync.torch._transport.layout import Layout
from seqsync.torch._transport.memory import checksum


class History(NamedTuple):
    """The steps so far. Dropout seeds, plans and checks depend on them."""

    steps: int
    layers: Counter[Layer]


class Control:
    """The internal interface of a context."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.min_ranks = context._min_ranks

    @property
    def group(self) -> Group:
        return self._context._group

    @property
    def everyone(self) -> Group:
        """The ranks of all groups."""
        return self._context._all

    @property
    def averages(self) -> bool:
        """False if the optimizer averages the gradients, as with ZeRO."""
        return self._context._gradients.averages

    @property
    def groups(self) -> tuple[int, int]:
        """The number of this rank's group, and how many there are."""
        return self._context._groups

    @property
    def planned_for(self) -> Speeds | None:
        """What the latest plan has assumed, if it was for CPUs with a link between their nodes."""
        return self._context._planned_for

    @property
    def has_link(self) -> bool:
        """Whether the next plan is such a one. Collective."""
        return self._context._cpu_speeds() is not None

    @property
    def has_joined(self) -> bool:
        return self._context._has_joined

    @property
    def history(self) -> History:
        return History(self._context._steps, self._context._layers.copy())

    @history.setter
    def history(self, history: History) -> None:
        self._context._steps, self._context._layers = history

    def note_call(self, per_rank: bool, inputs: Any = None) -> None:
        """Precedes each call of a model. With `per_rank`, each rank passes its own `inputs`."""
        replicas.watch_optimizers()
        self._context._has_adapter, self._context._per_rank = True, per_rank
        if self._context._differs:
            self._context._adopt(inputs)

    def prepare(self) -> None:
        """Precedes the collectives of a split call. Collective."""
        self._context._prepare()

    def revive(self) -> None:
        """Precedes a collective outside a call. Collective."""
        if not self.min_ranks:
            self._context._serve_reads()
            self._context._revive()

    def track(self, collective: bool) -> None:
        """Has the gradients of unsplit calls averaged. If all ranks are known to make this call,
        they also get rank 0's values of new parameters."""
        context = self._context
        trains = context._upstream or any(p.requires_grad for p in context.module.parameters())
        if trains and (collective or self.has_joined):
            parameters = list(context._parameters().values())
            if collective and not context._gradients.tracks(parameters):
                context._prepare()
            context._track(parameters)
            context._gradients.after_call |= collective or self.groups[1] > 1

    def commit(self) -> None:
        """Ends the daemon's step, if one is open. Collective."""
        self._context._commit()

    def join(self, session: Session) -> None:
        """Starts afresh in the generation of an elastic job that `session` has joined."""
        self._context._join(session)


class Planned(NamedTuple):
    """Where an attention call runs."""

    step: Step
    layout: Layout  # which rank holds which tokens of the step
    mask: Mask | None  # of the layer, in place of those of the step


class Call:
    """One split forward pass of a model, with a step for each shape of attention in it.

    Its autograd graph refers to it, so it must hold no tensor of that graph.
    """

    def __init__(self, context: Context) -> None:
        self.context = context
        self.group, self.control = context._group, Control(context)
        self.in_forward = True
        self._grad_enabled = torch.is_grad_enabled()
        self._steps: list[Step] = []
        self._planned: dict[tuple[tuple[int, ...], tuple[Mask, ...]], Planned] = {}
        self._exit = contextlib.ExitStack()  # unwinds at the end of the forward pass
        self._compares = context._steps < 3 or context._steps % 3 == 0
        self._arrived: list[Tensor] | None = None
        self._seed = checksum(torch.get_rng_state()) + (context._steps << 32)

    @contextlib.contextmanager
    def running(self, device: torch.device) -> Iterator[None]:
        """The forward pass. An exception in it ends the job on all ranks."""
        self.context._drew = False
        try:
            with streams.common(self.group, device), self._exit:
                yield
                self.context._check_repeatable()
        except BaseException as error:
            self.abort(error)
            raise
        finally:
            self.in_forward = False

    @contextlib.contextmanager
    def layer_stream(self, device: torch.device, layer: int) -> Iterator[None]:
        """In an elastic job, the random stream of a layer follows from the number of steps, so
        that checkpoints of commit a3e76d3 go on with the same attention dropout."""
        if not self.context._min_ranks:
            yield
            return
        with streams.seeded(device, self._seed + layer, 0) as drew:
            yield
        self.context._drew |= drew[0]

    @_compat.unrecorded
    def plan(self, lengths: Sequence[int], masks: Sequence[Mask], placement: str) -> Planned:
        """`placement` applies unless the user has chosen one. Collective."""
        key = tuple(lengths), tuple(masks)
        if key not in self._planned:
            self._planned[key] = self._shared(*key) or self._begin(lengths, masks, placement)
        return self._planned[key]

    def _shared(self, lengths: tuple[int, ...], masks: tuple[Mask, ...]) -> Planned | None:
        """Layers with and without a sliding window alternate, and so share a step."""
        mask, others = masks[0], [x.mask for x in self._planned.values()]
        known = {mask, *others, *(layer.mask for layer in self.context._layers)} - {None}
        if len(set(masks)) > 1 or mask.areas or len(known) > LAYER_MASKS_MAX:
            return None
        for step in self._steps:
            main, *rest = set(step._batch.masks)
            if tuple(step._batch.lengths) == lengths and not rest and not main.areas:
                if is_window(mask) or is_window(main):
                    return Planned(step, step._layout, mask)
        return None

    def _begin(self, lengths: Sequence[int], masks: Sequence[Mask], placement: str) -> Planned:
        context = self.context
        if context.placement != "auto":
            placement = context.placement
        elif len(lengths) > ZIGZAG_SEQUENCES:
            placement = "auto"
        with torch.inference_mode(False), torch.set_grad_enabled(self._grad_enabled):
            if self._steps:
                batch = context._describe([*lengths], [*masks], [0] * len(masks), placement)
                step = Step(context, batch)
            else:
                step = context.step(lengths, masks, placement=placement)
        step._call = weakref.ref(self)
        self._steps.append(self._exit.enter_context(step))
        return Planned(step, step._layout, None)

    def end(self, loss: Tensor | None) -> None:
        """Ends the forward pass. `seqctl` shows the `loss`."""
        if not self._steps:  # for the gradient buckets
            self.plan([self.group.size], [Mask.full()], "contiguous")
        for step in self._steps:
            step._loss = step._loss if loss is None else loss.item()

    def abort(self, cause: BaseException) -> None:
        self.context._abort(cause)

    def watch(self, x: Tensor) -> None:
        """Notes that a backward pass enters this call through `x`."""
        if x.requires_grad:
            for step in self._steps:
                step._awaits_backward = True
            register_hook(x, unserializable_hook(lambda _: self.enter_backward()))

    def enter_backward(self) -> None:
        if self._grad_enabled and _compat.in_backward():
            for step in reversed(self._steps):
                step._enter_backward()

    def expect_equal_gradients(self, outputs: Sequence[Tensor]) -> None:
        """All ranks should compute the same loss from the whole tensors `outputs`."""
        if self._compares:
            self._arrived = []
            for x in (x for x in outputs if x.requires_grad):
                register_hook(x, unserializable_hook(functools.partial(_arrive, self._arrived)))

    def after_backward(self) -> None:
        arrived, self._arrived = self._arrived, None
        if arrived is not None:
            mine = arrived.pop() if arrived else torch.zeros(4, device="cpu")
            replicas.check_output_gradients(self.group, mine)


def _arrive(arrived: list[Tensor], grad: Tensor | None) -> None:
    if grad is not None and not grad.is_complex():
        arrived[:] = [sum(arrived, replicas.summary(grad))]
