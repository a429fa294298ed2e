"""Tells whether a step of a Trainer reads nothing of its model's outputs but the loss.

Only then may the model skip its padding and return logits without it. Any code of the script that
runs in the step could read these: a method of a subclass, a wrapper of the model, or a hook.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from torch import nn

from seqsync._patching import patched
from seqsync.torch._internals import compat, tree
from seqsync.torch._models.call.hooks import count_hooks
from seqsync.torch._models.transformers import script_code, sources

Method = Callable[..., Any]

# Besides the step itself, these get the batch or the outputs.
_METHODS = "compute_loss", "_prepare_inputs", "_prepare_input"


class _Thread(threading.local):
    reads_only_loss = False  # under SEQSYNC_SPLIT, the turn says that instead


thread = _Thread()


def reads_only_loss(
    trainer: Any, name: str, step: Method, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> bool:
    """Returns whether that holds for this call of `step`, which is the trainer's method `name`."""
    if not compat.is_supported("transformers"):  # whose models never skip padding
        return False
    given = dict(zip(("model", "inputs", "prediction_loss_only"), args, strict=False)) | kwargs
    if name == "prediction_step" and not given.get("prediction_loss_only"):
        return False
    if getattr(trainer, "compute_loss_func", None) or trainer.label_smoother is not None:
        return False
    if not _has_own_methods(trainer, name) or script_code.in_functions(step):
        return False
    wrapped = given.get("model")  # by DDP, for example
    if not isinstance(wrapped, nn.Module) or count_hooks(wrapped, with_parameters=False):
        return False
    wrappers = set(tree.modules(wrapped)).difference(tree.modules(trainer.model))
    if script_code.in_functions(*(module.forward for module in wrappers)):
        return False
    return script_code.in_model(trainer.model) is None


def _has_own_methods(trainer: object, step: str) -> bool:
    """Returns whether the step consists of Trainer's own methods, as a release has them."""
    if any(name in vars(trainer) for name in _METHODS):
        return False
    methods = [getattr(type(trainer), name) for name in (step, *_METHODS)]
    if any(sources.home(method) != "transformers.trainer" for method in methods):
        return False
    return all(map(sources.is_released, methods))


def run(trainer: Any, name: str, step: Method, /, *args: Any, **kwargs: Any) -> Any:
    """Wraps the method `name` of a trainer after `parallelize`."""
    with patched(thread, "reads_only_loss", reads_only_loss(trainer, name, step, args, kwargs)):
        return step(*args, **kwargs)
