"""All that adapters and `Elastic` use of `Context` and `Step` beyond the public API."""

from __future__ import annotations

import contextlib
import functools
import weakref
import zlib
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync._session import Session
from seqsync.torch import _compat
from seqsync.torch._core import replicas
from seqsync.torch._core.context import Context
from seqsync.torch._core.step import Step
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.layout import Layout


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
        if per_rank:
            self._context._adopt(inputs)

    def prepare(self) -> None:
        """Precedes the collectives of a split call. Collective."""
        self._context._prepare()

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
            context._gradients.after_call |= collective

    def commit(self) -> None:
        """Ends the daemon's step, if one is open. Collective."""
        self._context._commit()

    def join(self, session: Session) -> None:
        """Starts afresh in the generation of an elastic job that `session` has joined."""
        self._context._join(session)

    def recomputed_call(self) -> Call | None:
        """The call that a checkpoint is recomputing, if it was split."""
        backward = self._context._backward
        step = backward.recomputing() if backward else None
        return step._call if step else None


class Call:
    """One split forward pass of a model, with at most one step.

    The step owns its call, which so stays until the recomputation in the backward pass is done.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._step: weakref.ref[Step] | None = None
        self._first_node = _compat.next_node()
        self._grad_enabled = torch.is_grad_enabled()
        self.exit = contextlib.ExitStack()  # unwinds at the end of the forward pass
        self.in_forward = True
        self.draws = False  # whether it takes numbers that follow from `seed`, besides `local_rng`
        # Seeds must differ between calls and follow from a checkpoint. That of an elastic job has
        # the number of steps. Elsewhere, a call that draws advances the script's random stream.
        self.number = context._steps if context._min_ranks else 0
        self.seed = zlib.crc32(bytes(torch.get_rng_state().tolist())) + (self.number << 32)
        self._compares = context._steps < 3 or context._steps % 3 == 0
        self._arrived: dict[bool, Tensor] | None = None

    @property
    def step(self) -> Step | None:
        return self._step() if self._step else None

    @property
    def planned(self) -> Layout:
        """Which rank holds which tokens of the step."""
        assert self.step
        return self.step._layout

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """The forward pass. An exception in it ends the job on all ranks."""
        self._context._drew = False
        try:
            with self.exit:
                yield
            self._context._check_repeatable()
            drew = self.draws or self._context._drew
            if not self._context._min_ranks and [1] in self._context._group.numbers(drew):
                torch.rand((), device="cpu")
            if self.step:
                self.step._nodes = range(self._first_node, _compat.next_node())
        except BaseException as error:
            self._context._job.session.abort(error)
            raise
        finally:
            self.in_forward = False

    @_compat.unrecorded
    def begin(self, *arguments: Any, placement: str | None = None) -> Step:
        """`Context.step`, for a step that ends with this call's forward or backward pass."""
        with torch.set_grad_enabled(self._grad_enabled):
            step = self._context.step(*arguments, placement=placement)
        step._call, self._step = self, weakref.ref(step)
        return self.exit.enter_context(step)

    def watch(self, outputs: Any) -> None:
        """Notes the tensors in `outputs` as those through which a backward pass enters the step."""
        if step := self.step:
            for leaf in _compat.tree_leaves(outputs):
                if isinstance(leaf, Tensor):
                    step._watch(leaf)

    def expect_equal_gradients(self, outputs: Any, hidden: Any = None) -> None:
        """All ranks should compute the same loss from the tensors in `outputs` and `hidden`.

        `hidden` also gets gradients through `outputs`, which differ, so it counts only alone.
        """
        if self._compares and self.step:
            self._arrived = {}
            for is_hidden, tensors in enumerate(map(_compat.tree_leaves, (outputs, hidden))):
                for x in (x for x in tensors if isinstance(x, Tensor) and x.requires_grad):
                    x.register_hook(functools.partial(_arrive, self._arrived, bool(is_hidden)))

    def after_backward(self) -> None:
        arrived, self._arrived = self._arrived, None
        if arrived is not None:
            mine = arrived.get(False, arrived.get(True, torch.zeros(4, device="cpu")))
            replicas.check_output_gradients(self._context._group, mine)

    def report(self, loss: float) -> None:
        """The loss that `seqctl` shows for the step."""
        assert self.step
        self.step._loss = loss


def _arrive(arrived: dict[bool, Tensor], key: bool, grad: Tensor | None) -> None:
    if grad is not None:
        arrived[key] = replicas.summary(grad) + arrived.get(key, 0)
