"""Refuses a hook that would see the gradient of only this rank's tokens.

    y, scale = model(x)                 # the model has computed `scale` from parameters alone
    scale.register_hook(print)

The gradient of such a tensor is averaged only at the parameters. seqsync averages it earlier for a
hook that is registered inside the call, but it learns of a later one too late.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable

from torch import Tensor, nn
from torch.utils.hooks import unserializable_hook

from seqsync import _packages
from seqsync.errors import UnsupportedError
from seqsync.torch._internals import tree
from seqsync.torch._models.call.hooks import is_of_script
from seqsync.torch._sharded.semantics import foreign
from seqsync.torch._transport.group import register_hook

_LIBRARIES = tuple(f"{package}." for package in _packages.OUTPUT_HOOKS)


def refuse(model: nn.Module, outputs: Iterable[Tensor]) -> None:
    """Watches such tensors among the `outputs` of a call, and among the attributes of `model`."""
    attributes = (x for module in tree.modules(model) for x in list(vars(module).values()))
    for x in (*outputs, *attributes):
        if type(x) is Tensor and foreign.is_from_parameters(x):
            _watch(x)


def _watch(x: Tensor) -> None:
    reference = weakref.ref(x)
    shape = tuple(x.shape)
    has_retained = x.retains_grad

    def check(_: Tensor) -> None:
        later = [hook for key, hook in hooks.items() if key > handle.id]
        alive = reference()
        retains = alive is not None and alive.retains_grad and not has_retained
        if retains or any(is_of_script(hook, _LIBRARIES) for hook in later):
            raise UnsupportedError(
                f"a hook or retain_grad() asks for the gradient of a tensor of shape {shape} that "
                "the model has computed from parameters alone, and would get only this rank's "
                "part; ask for it inside the model's call, or read the parameters' .grad"
            )

    handle = register_hook(x, unserializable_hook(check))
    hooks = handle.hooks_dict_ref()  # They outlive the tensor.
