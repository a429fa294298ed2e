"""Has the accelerator of a Trainer accumulate gradients over the turns of a step.

Its `gradient_accumulation_steps`, its `step` and its checkpoints stay as they are without turns.
Each method of `Methods` gets the original one, and takes its place.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer

from seqsync import _patches
from seqsync.integrations.split.session import SplitRun
from seqsync.torch._models.turns.checks import between_turns

Method = Callable[..., Any]

_IN_LAST_TURN = "put it under `if accelerator.sync_gradients:`"


@functools.cache
def install(session: SplitRun) -> None:
    methods = Methods(session)
    wrappers: dict[str, Method] = dict.fromkeys(("gather", "reduce"), methods.collective)
    wrappers |= dict.fromkeys(("clip_grad_norm_", "clip_grad_value_"), methods.clip)
    for name in ("accumulate", "backward", "save_state"):
        wrappers[name] = getattr(methods, name)
    _patches.framework_methods(Accelerator, wrappers)
    _patches.framework_methods(AcceleratedOptimizer, {"zero_grad": methods.zero_grad})


class Methods:
    def __init__(self, session: SplitRun) -> None:
        self._session = session

    @contextlib.contextmanager
    def accumulate(self, original: Method, accelerator: Any, *models: Any) -> Iterator[None]:
        with original(accelerator, *models):
            if rotation := self._session.rotation:
                accelerator.sync_gradients &= rotation.is_last
            yield

    def backward(self, original: Method, accelerator: Any, loss: Any, **kwargs: Any) -> Any:
        rotation = self._session.rotation
        if rotation is None:
            return original(accelerator, loss, **kwargs)
        with rotation.backward_pass():
            return original(accelerator, loss / rotation.size, **kwargs)

    def clip(self, original: Method, accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        rotation = self._session.rotation
        clips_itself = accelerator.distributed_type == "DEEPSPEED"
        if rotation and not rotation.is_last and not clips_itself:
            raise between_turns("the gradients are clipped", _IN_LAST_TURN)
        return original(accelerator, *args, **kwargs)

    def zero_grad(self, original: Method, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        rotation = self._session.rotation
        has_effect = optimizer.gradient_state.sync_gradients
        if rotation and rotation.index > 0 and rotation.passes == 0 and has_effect:
            raise between_turns(
                "the gradients are cleared", "move that line after optimizer.step()"
            )
        return original(optimizer, *args, **kwargs)

    def save_state(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        rotation = self._session.rotation
        if rotation and rotation.passes:
            raise between_turns("a checkpoint is saved", _IN_LAST_TURN)
        return original(*args, **kwargs)

    def collective(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._session.note_collective(f"accelerator.{original.__name__}()")
        return original(*args, **kwargs)
