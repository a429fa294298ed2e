"""Has `Accelerator` accumulate gradients over the turns of a batch.

Its `gradient_accumulation_steps`, its `step` and its checkpoints stay as they are without turns.
Each method of `Methods` gets the original one, and takes its place.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from torch import nn
from torch.utils.data import DataLoader

from seqsync import _patches
from seqsync.integrations.split.loaders import Script
from seqsync.integrations.split.session import SplitRun

Method = Callable[..., Any]

_OWN_WRAPPERS = "prepare prepare_model prepare_data_loader accumulate backward save_state".split()
# After a loop, a script calls one of these before it saves its weights.
_AFTER_LOOP = "wait_for_everyone unwrap_model get_state_dict save save_model end_training".split()


def install(session: SplitRun, module: ModuleType) -> None:
    """`module` is `accelerate.accelerator`, which has just been imported."""
    from accelerate.data_loader import DataLoaderDispatcher, DataLoaderShard
    from accelerate.optimizer import AcceleratedOptimizer

    methods = Methods(session)
    wrappers: dict[str, Method] = dict.fromkeys(_AFTER_LOOP, methods.after_loop)
    wrappers |= dict.fromkeys(("clip_grad_norm_", "clip_grad_value_"), methods.clip)
    wrappers |= dict.fromkeys(("gather", "reduce"), methods.collective)
    for name in _OWN_WRAPPERS:
        wrappers[name] = getattr(methods, name)
    _patches.accelerate_methods(module.Accelerator, wrappers)
    _patches.sync_gradients(module.Accelerator, methods.note_read_of_sync)
    _patches.accelerate_methods(AcceleratedOptimizer, {"zero_grad": methods.zero_grad})
    _patches.accelerate_methods(AcceleratedOptimizer, {"step": methods.step})
    for loader_class in (DataLoader, DataLoaderShard, DataLoaderDispatcher):
        _patches.accelerate_methods(loader_class, {"__iter__": methods.iterate})


class Methods:
    def __init__(self, session: SplitRun) -> None:
        self._session = session
        self._script = Script(session)

    def prepare(self, original: Method, accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        """DeepSpeed and FSDP2 wrap a model without `prepare_model`."""
        prepared = original(accelerator, *args, **kwargs)
        for each in (*args, *(prepared if len(args) > 1 else [prepared])):
            if isinstance(each, nn.Module):  # the script may keep the model or its wrapper
                self._script.add_model(accelerator, each)
        return prepared

    def prepare_model(
        self, original: Method, accelerator: Any, model: nn.Module, *args: Any, **kwargs: Any
    ) -> Any:
        prepared = original(accelerator, model, *args, **kwargs)
        for each in (model, prepared):
            self._script.add_model(accelerator, each)
        return prepared

    def prepare_data_loader(
        self, original: Method, accelerator: Any, data_loader: Any, *args: Any, **kwargs: Any
    ) -> Any:
        prepared = original(accelerator, data_loader, *args, **kwargs)
        self._script.add_loader(data_loader, prepared)
        return prepared

    def iterate(self, original: Method, loader: Any) -> Iterator[Any]:
        return self._script.wrap(loader, original(loader))

    @contextlib.contextmanager
    def accumulate(self, original: Method, accelerator: Any, *models: Any) -> Iterator[None]:
        with original(accelerator, *models):
            if rotation := self._session.rotation:
                self._script.has_accumulated = True
                accelerator.sync_gradients &= rotation.is_last
                self._script.has_read_sync = False
            yield

    def backward(self, original: Method, accelerator: Any, loss: Any, **kwargs: Any) -> Any:
        rotation = self._session.rotation
        if rotation is None:
            self._script.note_backward_outside_turns(accelerator)
            return original(accelerator, loss, **kwargs)
        is_script = accelerator in self._script.accelerators
        if is_script and not self._script.has_accumulated:
            raise _between_turns(
                "accelerator.backward() is called outside accelerator.accumulate()",
                "put the loop's body inside `with accelerator.accumulate(model):`, and count steps "
                "under `if accelerator.sync_gradients:`",
            )
        with rotation.backward_pass():
            result = original(accelerator, loss / rotation.size, **kwargs)
        if is_script:
            self._script.may_count_iterations = True
            rotation.mark_end()
            if rotation.is_complete:
                self._session.rotation = None
        return result

    def note_read_of_sync(self) -> None:
        self._script.has_read_sync = True
        self._script.may_count_iterations = False

    def clip(self, original: Method, accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        rotation = self._session.rotation
        clips_itself = accelerator.distributed_type == "DEEPSPEED"
        if rotation and not rotation.is_last and not clips_itself:
            raise _between_turns(
                "the gradients are clipped", "put it under `if accelerator.sync_gradients:`"
            )
        return original(accelerator, *args, **kwargs)

    def step(self, original: Method, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        self._script.stepped.add(id(optimizer))
        return original(optimizer, *args, **kwargs)

    def zero_grad(self, original: Method, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        rotation = self._session.rotation
        has_effect = optimizer.gradient_state.sync_gradients
        if rotation and rotation.index > 0 and rotation.passes == 0 and has_effect:
            raise _between_turns(
                "the gradients are cleared", "move that line after optimizer.step()"
            )
        return original(optimizer, *args, **kwargs)

    def save_state(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._session.raise_pending()
        rotation = self._session.rotation
        if rotation and rotation.passes:
            raise _between_turns(
                "a checkpoint is saved", "put it under `if accelerator.sync_gradients:`"
            )
        return original(*args, **kwargs)

    def collective(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._session.note_collective(f"accelerator.{original.__name__}()")
        return original(*args, **kwargs)

    def after_loop(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._session.raise_pending()
        return original(*args, **kwargs)


def _between_turns(what: str, remedy: str) -> Exception:
    from seqsync.torch._models.turns.checks import between_turns

    return between_turns(what, remedy)
