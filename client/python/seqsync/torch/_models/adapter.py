"""What `parallelize` does at every call of a model, whatever its family."""

from __future__ import annotations

import abc
import contextlib
import inspect
import traceback
import warnings
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch import _compat
from seqsync.torch._core.context import Context
from seqsync.torch._core.inputs import check_equal, replicate
from seqsync.torch._core.internal import Call, Control
from seqsync.torch._core.step import Step
from seqsync.torch._models.verify import verify
from seqsync.torch._models.wrap import Wrapping, run, wrap
from seqsync.torch._transport.group import Group

Inputs = dict[str, Any]

_FRAMEWORKS = "transformers.trainer", "trl.", "accelerate.", "deepspeed.runtime"


class ModelCall(Call):
    def __init__(self, context: Context, own_samples: slice | None, checking: bool) -> None:
        super().__init__(context)
        self.own_samples = own_samples  # with per-rank batches, this rank's part of the batch
        self.checking = checking  # whether it is part of the first call's check

    def begin(self, *arguments: Any, placement: str | None = None) -> Step:
        return super().begin(*arguments, placement="zigzag" if self.checking else placement)


class Adapter(abc.ABC):
    """Splits the calls of one model. Subclasses know where a family of models is split.

    Pickled models contain an adapter's attributes, and the names of the methods that it passes to
    `wrap`.
    """

    latest: Any = None  # the ModelCall that began last
    has_warned = False  # of an unsplit training call
    was_asked = False  # for one, with `unsplit`

    def __init__(self, model: nn.Module, context: Context, per_rank: bool, check: bool) -> None:
        self.model = model
        self.context = context
        self.per_rank = per_rank
        self.needs_check = check
        self.suspended = False
        self._forward = model.forward

    def install(self) -> None:
        wrap(self.model, self._root)
        vars(self.model)["_seqsync"] = self
        if self.per_rank:  # the script may never call the model itself
            Control(self.context).note_call(per_rank=True)
            Control(self.context).track(collective=False)

    @staticmethod
    def of(model: nn.Module) -> Adapter | None:
        """The adapter of `model`, or of a module in it."""
        found = (vars(module).get("_seqsync") for module in model.modules())
        return next((adapter for adapter in found if isinstance(adapter, Adapter)), None)

    @property
    def group(self) -> Group:
        return Control(self.context).group

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "latest": None}

    @property
    def call(self) -> Any:
        """The split call that the running code belongs to, or None if it runs unsplit."""
        if self.latest and self.latest.in_forward:
            return self.latest
        return Control(self.context).recomputed_call()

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

    def note_unsplit(self, reason: str | None, inputs: Any = None) -> None:
        """Before a call that runs whole: for `reason`, or because the user has asked for it."""
        if not torch.is_grad_enabled():
            if self.per_rank and reason:  # a head may be trained on the outputs
                Control(self.context).track(collective=False)
            return
        self.was_asked |= not reason
        if _compat.in_backward():  # a reentrant checkpoint had no gradients in the forward pass
            reason = None if self.was_asked else reason
        elif self.per_rank or _compat.running_ddp():
            control = Control(self.context)
            control.note_call(self.per_rank, inputs if reason else None)
            control.track(collective=self.per_rank and bool(reason))
        if reason:
            self.warn_unsplit(reason)

    def warn_unsplit(self, reason: str) -> None:
        if not self.has_warned and any(p.requires_grad for p in self.context.module.parameters()):
            self.has_warned = True
            name = type(self.model).__name__
            text = f"a training call of {name} runs unsplit and saves no memory or time: {reason}"
            warnings.warn(text, stacklevel=1)

    def note_bypass(self, module: nn.Module, inputs: Any) -> None:
        """Before `module`, a part of the model, runs outside a split call."""
        reason = (
            f"its {type(module).__name__} is called directly, or from a forward method that was "
            "set after parallelize; call the model itself, and parallelize it last"
        )
        self.note_unsplit(None if self.suspended else reason, inputs)

    def in_framework(self) -> bool:
        """Whether the caller is Trainer, accelerate or DDP, which expect each rank's own loss."""
        callers = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(None))
        return bool(
            _compat.running_ddp()
            or any(hasattr(x, "_is_accelerate_prepared") for x in (self.model, self.context.module))
            or any(name.startswith(_FRAMEWORKS) for name in callers)
        )

    def why_unsplit(self, inputs: Inputs) -> str | None:
        """The reason, if a call of the model with `inputs` cannot be split."""
        return None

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

    def calling(self, call: ModelCall) -> contextlib.AbstractContextManager[None]:
        self.latest = call
        return call.running()

    def _root(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Wrapping:
        inputs = by_name(self._forward, args, kwargs)
        reason = None if self.suspended else self.why_unsplit(inputs)
        if self.suspended or reason:
            self.note_unsplit(reason, inputs)
            with self.unsplit():
                return (yield args, kwargs)
        return (yield from self.split_call(inputs))

    def split_call(self, inputs: Inputs) -> Wrapping:
        Control(self.context).note_call(self.per_rank, inputs)
        Control(self.context).prepare()
        group, own = self.group, None
        if self.per_rank:
            inputs, own = self.join(inputs)
        else:
            check_equal(group, {**inputs, "grad mode": torch.is_grad_enabled()})
            inputs = {name: replicate(group, value) for name, value in inputs.items()}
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
