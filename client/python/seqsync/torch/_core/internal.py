"""All that adapters and `Elastic` use of `Context` and `Step` beyond the public API."""

from __future__ import annotations

import contextlib
import weakref
import zlib
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync._session import Session
from seqsync.torch import _compat
from seqsync.torch._core.context import Context
from seqsync.torch._core.step import Step
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.layout import Layout


class History(NamedTuple):
    """The steps so far. Dropout seeds and plans depend on them."""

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

    def prepare(self) -> None:
        """Precedes the collectives of a model call. Collective."""
        self._context._prepare()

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
        self.number = context._steps
        self.seed = zlib.crc32(bytes(torch.get_rng_state().tolist())) + (self.number << 32)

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

    def report(self, loss: float) -> None:
        """The loss that `seqctl` shows for the step."""
        assert self.step
        self.step._loss = loss
