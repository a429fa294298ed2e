"""Refuses any use of DeepSpeed's `l_aux` after its layer has run on one rank's tokens.

That loss is a product of two means over the tokens, so no sum or mean of the ranks' values gives
that of one process. A model that ignores it stays right.
"""

from __future__ import annotations

from typing import Any, NoReturn

from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch import pickles
from seqsync.torch._sharded.operators import each_item

_NAME = "l_aux"


def _refuse(*args: object, **kwargs: object) -> NoReturn:
    raise UnsupportedError(
        "DeepSpeed's l_aux covers only one rank's tokens in a split call, and cannot be combined "
        "from those; ignore it, and compute the balancing loss outside the layer, from the gate's "
        "weights and the layer's input"
    )


@pickles.named("Withheld")
class Withheld:
    """Stands for `l_aux`, so that a use gives a clear error."""

    __torch_function__: Any = classmethod(_refuse)
    __add__ = __radd__ = __mul__ = __rmul__ = __truediv__ = __float__ = __format__ = _refuse

    def __getattr__(self, name: str) -> NoReturn:
        if not name.startswith("_") and callable(getattr(Tensor, name, None)):
            _refuse()
        raise AttributeError(name)


def withhold(module: nn.Module, result: object) -> Any:
    """Replaces each such loss in `module` and in its `result`."""
    losses = []
    for inner in module.modules():
        loss = vars(inner).get(_NAME)
        if isinstance(loss, Tensor) and _is_of_deepspeed(inner):
            if loss.requires_grad:  # a layer of the script around it may have used it already
                loss.register_hook(_refuse)
            losses.append(id(loss))
            vars(inner)[_NAME] = Withheld()
    if not losses or not isinstance(result, tuple | list):
        return result
    return each_item(result, lambda y: Withheld() if id(y) in losses else y)


def _is_of_deepspeed(module: nn.Module) -> bool:
    return any(base.__module__.startswith("deepspeed.moe.") for base in type(module).__mro__)
