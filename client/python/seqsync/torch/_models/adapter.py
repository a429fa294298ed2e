"""What `parallelize` does at every call of a model, whatever its family."""

from __future__ import annotations

import abc
import contextlib
import inspect
import weakref
import zlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from seqsync.errors import UnsupportedError
from seqsync.torch._core import inputs as _batch
from seqsync.torch._core.context import Context
from seqsync.torch._core.step import Step
from seqsync.torch._models.verify import verify
from seqsync.torch._models.wrap import Wrapping, run, unrecorded, wrap

Inputs = dict[str, Any]


class Call:
    """The state of one split forward pass. It stays until the recomputation in backward is done."""

    def __init__(self, own_samples: slice | None, checking: bool) -> None:
        self.own_samples = own_samples  # with per-rank batches, this rank's part of the batch
        self.checking = checking
        self._step: weakref.ref[Step] | None = None  # the step owns the call
        self.exit = contextlib.ExitStack()
        self.in_forward = True
        self.grad_enabled = torch.is_grad_enabled()
        self.first_node = torch._C._autograd._get_sequence_nr()
        self.seed = zlib.crc32(bytes(torch.get_rng_state().tolist()))

    @property
    def step(self) -> Step | None:
        return self._step() if self._step else None


class Adapter(abc.ABC):
    """Splits the calls of one model. Subclasses know where a family of models is split."""

    def __init__(self, model: nn.Module, context: Context, per_rank: bool, check: bool) -> None:
        self.model = model
        self.context = context
        self.per_rank = per_rank
        self.needs_check = check
        self.suspended = False
        self._call: Any = None
        self._forward = model.forward

    def install(self) -> None:
        wrap(self.model, self._root)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_call": None}

    @property
    def call(self) -> Any:
        """The split call that the running code belongs to, or None if it runs unsplit."""
        if self._call and self._call.in_forward:
            return self._call
        backward = self.context._backward
        step = backward.recomputing() if backward else None
        return step and step._call

    @contextlib.contextmanager
    def unsplit(self) -> Iterator[None]:
        suspended, self.suspended = self.suspended, True
        try:
            yield
        finally:
            self.suspended = suspended

    def unsupported(self, module: nn.Module, problem: str, remedy: str) -> UnsupportedError:
        names = (name for name, other in self.context.module.named_modules() if other is module)
        name = next(names, "") or "the model"
        return UnsupportedError(f"{name} ({type(module).__name__}) {problem}; {remedy}")

    @unrecorded
    def begin(self, call: Call, *arguments: Any, placement: str | None = None) -> Step:
        """Begins the step of `call`, which ends with its forward or its backward pass."""
        with torch.set_grad_enabled(call.grad_enabled):
            step = self.context.step(*arguments, placement="zigzag" if call.checking else placement)
        step._call, call._step = call, weakref.ref(step)
        return call.exit.enter_context(step)

    def runs_unsplit(self, inputs: Inputs) -> bool:
        return False

    @abc.abstractmethod
    def join(self, inputs: Inputs) -> tuple[Inputs, slice]:
        """The global batch from each rank's `inputs`, and this rank's samples in it."""

    @abc.abstractmethod
    def split(self, inputs: Inputs, own: slice | None, check: bool) -> Wrapping:
        """Yields the model's inputs, receives its outputs and returns them whole."""

    @abc.abstractmethod
    def run_sample(self, inputs: Inputs, split: bool) -> Any:
        """Runs the model on a short sample of `inputs`, whole or split."""

    @abc.abstractmethod
    def expected(self, whole: Tensor, actual: Tensor) -> Tensor | None:
        """What the split sample should give where the whole sample gave `whole`, if known."""

    def run_split(self, inputs: Inputs) -> Any:
        """One split call for the check."""
        return run(lambda *_: self.split(inputs, None, True), self.model, self._forward)

    @contextlib.contextmanager
    def calling(self, call: Call) -> Iterator[None]:
        self._call = call
        call.seed += self.context._steps << 32
        self.context._drew = False
        try:
            with call.exit:
                yield
            self.context._check_repeatable()
            if call.step:
                call.step._nodes = range(call.first_node, torch._C._autograd._get_sequence_nr())
        except BaseException as error:
            self.context._group.session.abort(error)
            raise
        finally:
            call.in_forward = False

    def watch(self, call: Call, outputs: Any) -> None:
        for leaf in tree_leaves(outputs) if call.step else ():
            if isinstance(leaf, Tensor):
                assert call.step
                call.step._watch(leaf)

    def _root(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Wrapping:
        inputs = by_name(self._forward, args, kwargs)
        if self.suspended or self.runs_unsplit(inputs):
            return (yield args, kwargs)
        self.context._prepare()
        group, own = self.context._group, None
        if self.per_rank:
            inputs, own = self.join(inputs)
        else:
            _batch.check_equal(group, {**inputs, "grad mode": torch.is_grad_enabled()})
            inputs = {name: _batch.replicate(group, value) for name, value in inputs.items()}
        if self.needs_check:
            verify(self, inputs)
            self.needs_check = False
        return (yield from self.split(inputs, own, False))


def by_name(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Inputs:
    """The arguments of a call, all as keywords."""
    parameters = inspect.signature(function).parameters.values()
    names = [p.name for p in parameters if p.kind == p.POSITIONAL_OR_KEYWORD]
    if len(args) > len(names):
        raise UnsupportedError(
            f"{function.__qualname__} names {len(names)} positional arguments and got {len(args)}; "
            "pass them by keyword"
        )
    return dict(**dict(zip(names, args, strict=False)), **kwargs)
