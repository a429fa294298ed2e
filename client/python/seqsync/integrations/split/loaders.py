"""Has the training loader of an accelerate script yield the batch of each rank of its group.

Other loaders must stay as they are, and the choice is due before the loop's body has shown what it
does. So a loader is presumed to train if gradients are enabled, a prepared model is in training
mode, and no other loader has a better claim. Neither mistake changes the weights:

    taken for a training loader    its first turn has no backward pass, which is an error
    not taken for one              its first batch runs whole, and later ones run in turns
"""

from __future__ import annotations

import weakref
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.utils.data import SequentialSampler, get_worker_info

from seqsync.errors import UnsupportedError, warn
from seqsync.integrations.split.session import VARIABLE, SplitRun

if TYPE_CHECKING:
    from seqsync.torch._models.turns.rotation import Rotation

_REMEDY = "put it under `if accelerator.sync_gradients:`, or let accelerator.prepare() have it"


class Script:
    """The objects that the script has given to its accelerators, and what it does with them."""

    def __init__(self, session: SplitRun) -> None:
        self._session = session
        self._prepared: weakref.WeakKeyDictionary[Any, list[weakref.ref[nn.Module]]]
        self._prepared = weakref.WeakKeyDictionary()  # the models of each accelerator
        self._loaders: weakref.WeakSet[Any] = weakref.WeakSet()  # that are prepared
        self._inner: weakref.WeakSet[Any] = weakref.WeakSet()  # that a prepared one reads
        self._trained: weakref.WeakSet[Any] = weakref.WeakSet()  # have fed a backward pass
        self._secondary: weakref.WeakSet[Any] = weakref.WeakSet()  # have the weaker claim
        self._trains_in_eval_mode = False
        self._latest: weakref.ref[_Batches] | None = None  # the iterator that has yielded last
        self.has_accumulated = False  # the running turn has entered `accelerator.accumulate`
        self.may_count_iterations = False  # `sync_gradients` is unread since the backward pass
        self.has_read_sync = False  # since the turn has entered `accelerator.accumulate`
        self.stepped: set[int] = set()  # the optimizers whose `step` the turn has called, by id

    # What the script prepares

    def add_model(self, accelerator: Any, model: nn.Module) -> None:
        has_ended_run = bool(self._trained) and accelerator not in self._prepared
        if has_ended_run:  # as in cross-validation; its loaders have no claim on the next run
            self._loaders -= self._trained
            self._trained.clear()
        self._prepared.setdefault(accelerator, []).append(weakref.ref(model))

    def add_loader(self, original: Any, loader: Any) -> None:
        """A loader with a fixed order is for validation, if there is another one to train on."""
        sampler = getattr(original.batch_sampler, "sampler", None)
        rivals = {*self._loaders, *self._trained} - {loader, *self._secondary}
        is_known = any(each.dataset is loader.dataset for each in self._trained)
        if isinstance(sampler, SequentialSampler) and rivals and not is_known:
            self._secondary.add(loader)
        self._loaders.add(loader)

    @property
    def accelerators(self) -> list[Any]:
        """Those that have a model, except for a Trainer's, which repeats its steps itself."""
        return [x for x in self._prepared if not hasattr(x, "_seqsync_of_trainer")]

    @property
    def models(self) -> list[nn.Module]:
        models = (ref() for x in self.accelerators for ref in self._prepared[x])
        return list(dict.fromkeys(model for model in models if model is not None))

    @property
    def optimizers(self) -> list[Any]:
        return [optimizer for x in self.accelerators for optimizer in x._optimizers]

    # Which loader trains

    def wrap(self, loader: Any, batches: Iterator[Any]) -> Iterator[Any]:
        """Returns what the script gets in place of `batches`, a new iterator over `loader`."""
        if not self.accelerators or loader in self._inner or get_worker_info():
            return batches
        if (base := vars(loader).get("base_dataloader")) is not None:
            self._inner.add(base)
        latest = self._latest() if self._latest else None
        if latest is not None and latest.loader is loader:  # as after a look at the first batch
            latest.end_turns()
        if self._is_training(loader):  # a new loop, which may only look at a batch
            self.may_count_iterations = False
        return _Batches(self, loader, batches, self._session.rotation)

    def _is_training(self, loader: Any) -> bool:
        if not torch.is_grad_enabled() or loader in self._secondary:
            return False
        if not (self._trains_in_eval_mode or self._is_in_training_mode()):
            return False
        if any(each.dataset is loader.dataset for each in self._trained):
            return True
        if not self.optimizers:
            return False
        if "base_dataloader" in vars(loader):  # accelerate has prepared it
            return True
        return not self._trained and (_has_sampler_for_ranks(loader) or not self._loaders)

    def _is_in_training_mode(self) -> bool:
        for model in self.models:
            # DDP stays in training mode if the script calls `eval` of the model inside it.
            is_wrapper = isinstance(getattr(model, "module", None), nn.Module)
            modules = model.get_submodule("module" if is_wrapper else "").modules()
            is_trainable = any(p.requires_grad for p in model.parameters())
            if is_trainable and any(module.training for module in modules):
                return True
        return False

    def _note_training(self, loader: Any) -> None:
        self._trained.add(loader)
        self._secondary.discard(loader)
        for other in self._loaders:
            if other not in self._trained and other.dataset is not loader.dataset:
                self._secondary.add(other)

    def note_backward_outside_turns(self, accelerator: Any) -> None:
        """The script trains on a batch that was left to one rank."""
        if accelerator not in self.accelerators or not self._is_wanted():
            return
        latest = self._latest() if self._latest else None
        if latest is None:
            warn(
                f"with {VARIABLE}, training runs unsplit and saves no memory, since its batches "
                "come from no DataLoader; loop over seqsync.torch.turns(model, batch) instead"
            )
        elif latest.is_in_turns:
            raise UnsupportedError(
                f"with {VARIABLE}, the loop's body calls accelerator.backward() more often in the "
                "last turn of a batch than in the first; call it equally often in each iteration"
            )
        else:
            self._trains_in_eval_mode |= not self._is_in_training_mode()
            self._note_training(latest.loader)
            warn(
                f"with {VARIABLE}, the first batch of a loader has run unsplit, since it looked "
                "like one for validation; call model.train() before the loop, and prepare the "
                "training loader before the others"
            )

    def _is_wanted(self) -> bool:
        accelerator = self.accelerators[0]
        if self._session.is_overruled(accelerator, self.models):
            return False
        return self._session.group_size(accelerator) > 1

    # The turns

    def next_turns(self, batches: _Batches, batch: object) -> Generator[Any, None, None] | None:
        """Returns the turns for a `batch` that has just been loaded, or None if it has none."""
        rotation = self._session.rotation
        if rotation is not None:
            if rotation.passes == 0 and batches.created_in is not rotation:
                raise UnsupportedError(
                    f"with {VARIABLE}, a training step takes batches from two loaders, or loads "
                    "one ahead; let one loader return all that a step needs"
                )
            return None
        self._latest = weakref.ref(batches)
        if not (self._is_training(batches.loader) and self._is_wanted()):
            return None
        return self._turns(batches.loader, batch)

    def _turns(self, loader: Any, batch: object) -> Generator[Any, None, None]:
        session = self._session
        accelerators = self.accelerators
        rotation = session.begin(
            accelerators[0], self.models, _REMEDY, "the body of the training loop", self.optimizers
        )
        steps = [x.step for x in accelerators]
        with session.running(rotation):
            for theirs in rotation.turns(batch, splits_inference=False):
                for accelerator, step in zip(accelerators, steps, strict=True):
                    accelerator.step = step  # so that each turn counts as the same iteration
                self.has_accumulated = False
                earlier, self.stepped = self.stepped, set()
                try:
                    yield theirs
                except GeneratorExit:
                    self._note_exit(rotation)
                    raise
                if rotation.passes == 0:
                    raise _no_backward_pass()
                if rotation.index and not self.has_read_sync and self.stepped != earlier:
                    raise _steps_by_own_count()
                self._note_training(loader)

    def _note_exit(self, rotation: Rotation) -> None:
        from seqsync.torch._models.turns.checks import between_turns

        has_begun = rotation.index > 0 or rotation.passes > 0
        if has_begun and not rotation.is_complete:  # Python would ignore an exception here
            self._session.error = between_turns(
                "the training loop has ended",
                "count steps and leave the loop only under `if accelerator.sync_gradients:`",
            )
        elif self.may_count_iterations:
            self.may_count_iterations = False
            warn(
                f"with {VARIABLE}, the training loop has ended before its loader, and does not "
                "read accelerator.sync_gradients. If it counts iterations, it has trained on "
                f"only 1/{rotation.size} of its batches; count steps under "
                "`if accelerator.sync_gradients:`"
            )


def _has_sampler_for_ranks(loader: Any) -> bool:
    samplers = loader.sampler, loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None)
    return any(hasattr(sampler, "num_replicas") for sampler in samplers)


def _no_backward_pass() -> UnsupportedError:
    return UnsupportedError(
        f"with {VARIABLE}, an iteration over what looked like the training loader has not called "
        "accelerator.backward(). If the loop does not train, call model.eval() before it or put "
        "all of it under torch.no_grad(); to resume, use accelerator.skip_first_batches(); and in "
        "place of loss.backward(), call accelerator.backward(loss)"
    )


def _steps_by_own_count() -> UnsupportedError:
    return UnsupportedError(
        f"with {VARIABLE}, the loop's body runs once for each rank of a group, but it calls "
        "optimizer.step() only in some iterations, without reading accelerator.sync_gradients; "
        "remove the condition around that line, and pass gradient_accumulation_steps to Accelerator"
    )


class _Batches:
    """An iterator over a loader, which repeats for each batch of the group while it trains."""

    def __init__(
        self, script: Script, loader: Any, batches: Iterator[Any], created_in: Rotation | None
    ) -> None:
        self._script = script
        self._batches = batches
        self._turns: Generator[Any, None, None] | None = None
        self.loader = loader
        self.created_in = created_in

    @property
    def is_in_turns(self) -> bool:
        return self._turns is not None

    def end_turns(self) -> None:
        if self._turns is not None:
            self._turns.close()
            self._turns = None

    def __iter__(self) -> _Batches:
        return self

    def __next__(self) -> Any:
        if self._turns is not None:
            for batch in self._turns:
                return batch
            self._turns = None
        batch = next(self._batches)
        self._turns = self._script.next_turns(self, batch)
        return batch if self._turns is None else next(self._turns)

    def __len__(self) -> int:
        return len(self.loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_batches"), name)
