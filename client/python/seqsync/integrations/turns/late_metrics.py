"""Spares TRL's own SFT and DPO a replay, which their gathers of metrics would force in every step.

    outputs = model(**inputs)
    entropy = accelerator.gather(outputs.entropy)     # needs the other ranks before backward()

So `compute_loss` runs twice. A copy of the trainer, which gathers nothing, computes the loss. After
the backward pass, the trainer itself gets the same outputs, and logs what the plain run logs.

That is right only for code that has been read: the unchanged methods of a tested version. Any other
step runs once, as it is.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import weakref
from collections.abc import Callable, Iterator
from typing import Any, cast

import torch
from torch import Tensor

from seqsync import _patches
from seqsync.errors import UnsupportedError
from seqsync.integrations import trl, versions
from seqsync.torch._core import streams

# Earlier versions compute the metrics from the logits, which costs more than a replay.
_OLDEST = "1.20"
_METHODS = {
    "trl.trainer.sft_trainer": ("training_step", "compute_loss"),
    "trl.trainer.dpo_trainer": (
        *("training_step", "compute_loss", "_compute_loss", "compute_ref_log_probs"),
    ),
}
_WRAPPED_BY_SEQSYNC = "training_step", "compute_ref_log_probs"

_with_random_reference: weakref.WeakSet[Any] = weakref.WeakSet()  # trainers


@contextlib.contextmanager
def if_known(trainer: Any) -> Iterator[None]:
    """Surrounds a training step."""
    if not _is_known(trainer):
        yield
        return
    pending: list[Callable[[], None]] = []
    with _patches.trainer_attribute(trainer, "compute_loss", _Loss(trainer, pending)):
        yield
    for log in pending:
        log()


def _is_known(trainer: Any) -> bool:
    homes = _METHODS.keys() & {base.__module__ for base in trl.bases_of(trainer)}
    if len(homes) != 1 or not versions.is_between("trl", _OLDEST):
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
    return not has_own_loss and trainer not in _with_random_reference


class _Alone:
    """An accelerator whose gathers return the values of this rank."""

    def __init__(self, accelerator: object) -> None:
        self._accelerator = accelerator

    def __getattr__(self, name: str) -> object:
        if name in ("gather", "gather_for_metrics"):
            return torch.atleast_1d
        return getattr(self._accelerator, name)


class _Loss:
    """Takes the place of `compute_loss`, and adds to `pending` what logs its metrics."""

    def __init__(self, trainer: Any, pending: list[Callable[[], None]]) -> None:
        self._trainer = trainer
        self._pending = pending

    def __call__(self, model: Any, inputs: dict[str, Any], **options: Any) -> Tensor:
        trainer = self._trainer
        scores = self._reference_log_probs(inputs)
        if scores is None:
            _with_random_reference.add(trainer)
            return cast(Tensor, type(trainer).compute_loss(trainer, model, inputs, **options))
        inputs = inputs | scores
        outputs = []

        def call(**arguments: Any) -> object:
            outputs.append(model(**arguments))
            return outputs[-1]

        alone = copy.copy(trainer)
        alone.accelerator = _Alone(trainer.accelerator)
        alone._metrics = {mode: copy.copy(table) for mode, table in trainer._metrics.items()}
        for table in alone._metrics.values():
            table.clear()
        loss = _compute_loss(alone, call, inputs, options)
        log = functools.partial(self._log, outputs, inputs, options, loss.detach().clone())
        self._pending.append(log)
        return loss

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
        self, outputs: list[object], inputs: dict[str, Any], options: dict[str, Any], loss: Tensor
    ) -> None:
        with torch.no_grad(), self._trainer.compute_loss_context_manager():
            again = _compute_loss(self._trainer, lambda **_: outputs.pop(0), inputs, options)
        if not again.isclose(loss, rtol=1e-3, equal_nan=True):
            raise UnsupportedError(
                f"the loss of {type(self._trainer).__name__} depends on a gather or on its own "
                "state, unlike that of TRL's release; override compute_loss in a subclass, so that "
                "seqsync runs it as it is"
            )


def _compute_loss(
    trainer: Any, model: Callable[..., object], inputs: dict[str, Any], options: dict[str, Any]
) -> Tensor:
    with contextlib.ExitStack() as stack:
        if hasattr(trainer, "precompute_ref_logps"):
            stack.enter_context(_patches.trainer_attribute(trainer, "precompute_ref_logps", True))
        loss: Tensor = type(trainer).compute_loss(trainer, model, dict(inputs), **options)
    return loss
