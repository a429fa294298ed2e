"""Has a Trainer of transformers repeat each training and prediction step for its whole group.

Its loaders, counters and callbacks see one step, with the result for the rank's own batch.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn

import seqsync.torch
from seqsync import _patches
from seqsync.errors import UnsupportedError
from seqsync.integrations import axolotl, trl, wrap_method
from seqsync.integrations.generation import Predictions
from seqsync.integrations.split import accelerator as accumulating
from seqsync.integrations.split.session import VARIABLE, SplitRun
from seqsync.torch._core.structure import map_tensors

Step = Callable[..., Any]

_REMEDY = "leave the optimizer's step to Trainer, outside training_step"
# Trainers of TRL whose steps gather only metrics, and those whose loss needs all ranks' batches.
_GATHER_FOR_LOGS = {"SFT", "DPO", "Reward", "ORPO", "CPO", "GRPO", "RLOO"}
_GATHER_FOR_LOSS = {"KTO", "BCO"}


def attach(session: SplitRun, trainer: Any) -> None:
    """Precedes each use of `trainer`."""
    vars(trainer.accelerator)["_seqsync_of_trainer"] = True
    if hasattr(trainer, "_seqsync_in_turns"):
        return
    trainer._seqsync_in_turns = True
    accumulating.install(session)
    steps = _Steps(session, trainer)
    wrap_method(trainer, "training_step", steps.train)
    wrap_method(trainer, "prediction_step", steps.predict)


class _Steps:
    def __init__(self, session: SplitRun, trainer: Any) -> None:
        self._session = session
        self._trainer = trainer
        self._kinds = {x.__name__.removesuffix("Trainer") for x in trl.bases_of(trainer)}
        self._predictions = Predictions(trainer)

    def _models(self, model: nn.Module) -> list[nn.Module]:
        others = (getattr(self._trainer, name, None) for name in ("ref_model", "teacher_model"))
        return [model, *(x for x in others if isinstance(x, nn.Module))]

    def _is_wanted(self, model: nn.Module) -> bool:
        accelerator = self._trainer.accelerator
        is_nested = self._session.rotation is not None
        if is_nested or self._session.is_overruled(self._models(model)):
            return False
        if self._session.group_size(accelerator) == 1:
            return False
        if kinds := self._kinds & _GATHER_FOR_LOSS:
            raise UnsupportedError(
                f"the loss of {min(kinds)}Trainer depends on the batches of all ranks at once, "
                f"which {VARIABLE} computes one after another; set SEQSYNC_CP_SIZE instead"
            )
        trl.split_head()
        return True

    def train(self, step: Step, /, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        if not self._is_wanted(model):
            return step(model, inputs, *args, **kwargs)
        model.train()
        with self._with_own_rollouts(inputs) as inputs:
            return self._in_turns(step, model, (inputs, *args), kwargs, trains=True)

    def predict(
        self,
        step: Step,
        /,
        model: nn.Module,
        inputs: Any,
        prediction_loss_only: bool,
        *others: Any,
        **kwargs: Any,
    ) -> Any:
        trainer = self._trainer
        if not self._is_wanted(model):
            return step(model, inputs, prediction_loss_only, *others, **kwargs)
        generates = self._predictions.generates(prediction_loss_only)
        if generates and not self._predictions.splits(inputs, self._of_any_rank):
            return step(model, inputs, prediction_loss_only, *others, **kwargs)

        def step_with_count(model: nn.Module, count: object, *args: Any, **kwargs: Any) -> Any:
            with (
                _patches.trainer_attribute(trainer, "_get_num_items_in_batch", lambda *_: count),
                # Not earlier, since the first turn parallelizes the model and wraps its `generate`.
                self._predictions.splitting() if generates else contextlib.nullcontext(),
            ):
                return step(model, *args, **kwargs)

        with self._with_own_rollouts(inputs) as inputs:
            args = self._count_labels(inputs), inputs, prediction_loss_only, *others
            return self._in_turns(step_with_count, model, args, kwargs, trains=False)

    def _of_any_rank(self, is_true: bool) -> bool:
        """All groups must take as many turns, since FSDP2 and ZeRO-3 need all ranks in a call."""
        own = torch.tensor([int(is_true)], device=self._trainer.args.device)
        return bool(self._trainer.accelerator.gather(own).any())

    def _count_labels(self, inputs: Any) -> object:
        """The step would count them over the ranks when all of a group have one batch."""
        count = getattr(self._trainer, "_get_num_items_in_batch", None)
        return count([inputs], self._trainer.args.device) if count else None

    @contextlib.contextmanager
    def _with_own_rollouts(self, inputs: Any) -> Iterator[Any]:
        """GRPO and RLOO generate, and compare the rewards of all ranks. Each does that once."""
        trainer = self._trainer
        if not getattr(trainer.args, "generation_batch_size", None):
            yield inputs
            return
        prepared = trainer._prepare_inputs(inputs)
        with _patches.trainer_attribute(trainer, "_prepare_inputs", lambda inputs: inputs):
            yield prepared

    def _in_turns(
        self, step: Step, model: nn.Module, args: tuple[Any, ...], kwargs: Any, trains: bool
    ) -> Any:
        session = self._session
        accelerator = self._trainer.accelerator
        rotation = session.begin(accelerator, self._models(model), _REMEDY)
        is_axolotl = axolotl.is_trainer(self._trainer)
        session.gathers_for_logs = is_axolotl or bool(self._kinds & _GATHER_FOR_LOGS)
        syncs = accelerator.sync_gradients
        turns = rotation.turns((args, kwargs), splits_inference=True)
        counters = trl.Counters(self._trainer, rotation.size)
        counting_tokens = axolotl.counting_tokens_once(self._trainer, rotation.size)
        own_result = None
        with session.running(rotation), contextlib.closing(turns), counting_tokens:
            for their_args, their_kwargs in turns:
                accelerator.sync_gradients = syncs and rotation.is_last
                with counters.in_turn(rotation.is_last):
                    result = step(model, *their_args, **their_kwargs)
                if trains and rotation.passes == 0:
                    raise UnsupportedError(
                        f"with {VARIABLE}, training_step must call accelerator.backward(loss), "
                        "which divides the loss by the number of turns"
                    )
                result = map_tensors(result, lambda _, x: seqsync.torch.whole(x))
                if rotation.is_own:
                    own_result = result
                del result  # it may hold the logits
        return own_result
