"""Spares TRL's own SFT and DPO a replay, which their gathers of metrics would force in every step.

    outputs = model(**inputs)
    entropy = accelerator.gather(outputs.entropy)     # needs the other ranks before backward()

So `compute_loss` runs twice. A stand-in for the trainer, which gathers nothing, computes the loss.
After the backward pass, the trainer itself gets the same outputs, and logs what the plain run logs.

That is right if the loss is complete before the first gather, and if the method changes nothing but
the trainer's own numbers. The first run checks this in every step, whatever the version of TRL. If
it fails, or if the script has its own method, the step runs once, as it is.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import types
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NoReturn, cast

import torch
from torch import Tensor

from seqsync import _patches
from seqsync._patching import TemporaryPatch
from seqsync.errors import UnsupportedError, warn
from seqsync.integrations import trl, versions
from seqsync.torch._core import streams
from seqsync.torch._internals import compat
from seqsync.torch._split.sending.values import is_scalar

# Earlier versions compute the metrics from the logits, which costs more than a replay.
_OLDEST = "1.20"
_METHODS = {
    "trl.trainer.sft_trainer": ("training_step", "compute_loss"),
    "trl.trainer.dpo_trainer": (
        *("training_step", "compute_loss", "_compute_loss", "compute_ref_log_probs"),
    ),
}
_WRAPPED_BY_SEQSYNC = "training_step", "compute_ref_log_probs"
_ONLY_READ = "args", "model"  # the trainer's objects that the first run may use
# All ranks must stop alike, so a branch on `is_main_process` stops each of them.
_OF_ACCELERATOR = "device", "num_processes", "parallelism_config"

_running_once: weakref.WeakSet[Any] = weakref.WeakSet()  # trainers


@contextlib.contextmanager
def if_known(trainer: Any) -> Iterator[None]:
    """Surrounds a training step."""
    if not _is_known(trainer):
        yield
        return
    pending: list[Callable[[], None]] = []
    with _patches.trl_loss.replaced(_Loss(trainer, pending), of=trainer):
        yield
    for log in pending:
        log()


def _is_known(trainer: Any) -> bool:
    homes = _METHODS.keys() & {base.__module__ for base in trl.bases_of(trainer)}
    if len(homes) != 1 or not versions.is_at_least("trl", _OLDEST):
        return False
    (home,) = homes
    for name in _METHODS[home]:
        method = getattr(type(trainer), name)
        if name in _WRAPPED_BY_SEQSYNC:
            method = inspect.unwrap(method)
        elif name in vars(trainer):
            return False
        if getattr(method, "__globals__", {}).get("__name__") != home:
            return False
    has_own_loss = trainer.compute_loss_func is not None or trainer.label_smoother is not None
    return not has_own_loss and trainer not in _running_once


class _CannotRunTwice(BaseException):
    """Stops the first run. It is no `Exception`, so that the library's handlers let it pass."""


class _WithoutDraws(compat.TorchDispatchMode):
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.Tag.nondeterministic_seeded in func.tags:
            _stop("draws random numbers")
        return func(*args, **(kwargs or {}))


class _FirstRun:
    """Stands for the model and the accelerator in the first run of `compute_loss`."""

    def __init__(self, model: Callable[..., object], accelerator: Any) -> None:
        self.outputs: list[object] = []  # of the model
        self.is_in_model = False
        self._model = model
        self._accelerator = accelerator
        self._watch = contextlib.ExitStack()
        self._first_gather: int | None = None  # the number of the next autograd node at that time

    def __getattr__(self, name: str) -> object:
        if name in ("gather", "gather_for_metrics"):
            return self._gather
        if name not in _OF_ACCELERATOR:
            _stop(f"uses accelerator.{name}")
        return getattr(self._accelerator, name)

    def watching_draws(self) -> contextlib.ExitStack:
        """Watches this thread's operators, unless the version is known to draw nothing."""
        if versions.is_untested("trl"):
            self._watch.enter_context(_WithoutDraws())  # type: ignore[no-untyped-call]
        return self._watch

    def _gather(self, x: Tensor) -> Any:
        if self._first_gather is None:
            self._first_gather = compat.next_node_number()
        return torch.atleast_1d(x)

    def call_model(self, **arguments: Any) -> object:
        self._watch.close()
        if self._first_gather is not None:
            _stop("calls the model after a gather")
        self.is_in_model = True
        self.outputs.append(self._model(**arguments))
        self.is_in_model = False
        self.watching_draws()
        return self.outputs[-1]

    def check(self, loss: Tensor) -> None:
        if self._first_gather is not None and loss.grad_fn is not None:
            if compat.node_number(loss.grad_fn) >= self._first_gather:
                _stop("computes its loss after a gather")


class _StandIn:
    """Stands for the trainer in the first run. It has copies of the trainer's numbers."""

    def __init__(self, trainer: Any, accelerator: _FirstRun) -> None:
        self._trainer = trainer
        self.accelerator = accelerator
        self._metrics = {mode: copy.copy(table) for mode, table in trainer._metrics.items()}
        for table in self._metrics.values():
            table.clear()

    def __getattr__(self, name: str) -> object:
        value = getattr(self._trainer, name)
        if inspect.ismethod(value) and value.__self__ is self._trainer:
            return types.MethodType(value.__func__, self)
        if name in _ONLY_READ:
            return value
        if not all(map(is_scalar, compat.tree_leaves(value))):
            _stop(f"uses self.{name}")
        return vars(self).setdefault(name, copy.deepcopy(value))


def _stop(reason: str) -> NoReturn:
    raise _CannotRunTwice(reason)


class _Loss:
    """Takes the place of `compute_loss`, and adds to `pending` what logs its metrics."""

    def __init__(self, trainer: Any, pending: list[Callable[[], None]]) -> None:
        self._trainer = trainer
        self._pending = pending

    def __call__(self, model: Any, inputs: dict[str, Any], **options: Any) -> Tensor:
        trainer = self._trainer
        scores = self._reference_log_probs(inputs)
        if scores is None:
            _running_once.add(trainer)
            return cast(Tensor, type(trainer).compute_loss(trainer, model, inputs, **options))
        inputs = inputs | scores
        first = _FirstRun(model, trainer.accelerator)
        try:
            with first.watching_draws():
                loss = self._compute(_StandIn(trainer, first), first.call_model, inputs, options)
            first.check(loss)
        except _CannotRunTwice as reason:
            self._give_up(str(reason))
        except Exception as error:  # if the stand-in is not its cause, it comes again below
            if first.is_in_model or isinstance(error, torch.cuda.OutOfMemoryError):
                raise
            self._give_up(f"needs the real trainer ({error})")
        else:
            finished = loss.detach().clone()
            log = functools.partial(self._log, model, first.outputs, inputs, options, finished)
            self._pending.append(log)
            return loss
        if first.outputs:
            model = _Repeating(model, first.outputs)
        return self._compute(trainer, model, inputs, options)

    def _give_up(self, reason: str) -> None:
        _running_once.add(self._trainer)
        warn(
            f"each step of {type(self._trainer).__name__} repeats forward passes, which adds 12% "
            f"to 29% to its FLOPs, since compute_loss of TRL {versions.installed('trl')} {reason}; "
            "upgrade seqsync, or install an earlier TRL"
        )

    def _reference_log_probs(self, inputs: dict[str, Any]) -> dict[str, Tensor] | None:
        """A call of DPO's reference model after that of the policy would force a replay too.

        Returns None if it draws random numbers, and so must keep its place.
        """
        trainer = self._trainer
        if getattr(trainer, "precompute_ref_logps", True):
            return {}
        reference = trainer.model if trainer.ref_model is None else trainer.ref_model
        device = streams.device_of(trainer.accelerator.device)
        states = streams.get_states(device)
        before = streams.digests(device)
        chosen, rejected = trainer.compute_ref_log_probs(reference, inputs)
        if streams.digests(device) != before:
            streams.set_states(device, states)
            return None
        return {"ref_chosen_logps": chosen, "ref_rejected_logps": rejected}

    def _log(
        self,
        model: Any,
        outputs: list[object],
        inputs: dict[str, Any],
        options: dict[str, Any],
        loss: Tensor,
    ) -> None:
        with torch.no_grad(), self._trainer.compute_loss_context_manager():
            again = self._compute(self._trainer, _Repeating(model, outputs), inputs, options)
        if not again.isclose(loss, rtol=1e-3, equal_nan=True):
            raise UnsupportedError(
                f"the loss of {type(self._trainer).__name__} depends on a gather or on its own "
                "state, unlike that of TRL's release; override compute_loss in a subclass, so that "
                "seqsync runs it as it is"
            )

    def _compute(
        self, trainer: Any, model: object, inputs: dict[str, Any], options: dict[str, Any]
    ) -> Tensor:
        """Runs the library's method on the trainer or on its stand-in."""
        has_scores: TemporaryPatch = contextlib.nullcontext()
        if hasattr(trainer, "precompute_ref_logps"):
            has_scores = _patches.trl_reference.replaced(True, of=trainer)
        with has_scores:
            loss: Tensor = type(self._trainer).compute_loss(trainer, model, dict(inputs), **options)
        return loss


class _Repeating:
    """Stands for the model, and returns the `outputs` of its earlier calls first."""

    def __init__(self, model: Any, outputs: list[object]) -> None:
        self._model = model
        self._outputs = outputs

    def __getattr__(self, name: str) -> object:
        return getattr(self._model, name)

    def __call__(self, *args: Any, **kwargs: Any) -> object:
        return self._outputs.pop(0) if self._outputs else self._model(*args, **kwargs)
