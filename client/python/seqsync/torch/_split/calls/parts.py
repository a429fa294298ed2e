"""Lists the modules inside a model whose own calls may take turns."""

from __future__ import annotations

import weakref
from collections.abc import Iterator

import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from seqsync.torch._internals import compat
from seqsync.torch._models.layers.module_tree import has_stack, is_stack, is_trainable

_parents = WeakIdKeyDictionary()  # for each backbone, a weak reference to the module that holds it


def has_forward(module: nn.Module) -> bool:
    if isinstance(module, torch.jit.ScriptModule) or compat.compiled_original(module):
        return False
    return type(module).forward is not nn.Module.forward


def backbones(module: nn.Module) -> Iterator[nn.Module]:
    """Yields the modules in `module` that have a stack of layers, other than those layers."""
    for child in module.children():
        if has_stack(child) and not isinstance(child, torch.jit.ScriptModule):
            if has_forward(child):
                _parents[child] = weakref.ref(module)
                yield child
            if not is_stack(child):
                yield from backbones(child)


def is_part_of_frozen_model(backbone: nn.Module) -> bool:
    """Returns True for a module such as a VAE's encoder, which is called for each few frames.

    A module that has all the weights of its parent is the model itself. That parent only wraps it,
    as DDP does, or the holder of an average.
    """
    parent = _parents[backbone]() if backbone in _parents else None
    if parent is None or not has_forward(parent) or is_trainable(parent):
        return False
    own = set(map(id, backbone.parameters()))
    return not own.issuperset(map(id, parent.parameters()))


def layers(module: nn.Module, with_others: bool) -> Iterator[nn.Module]:
    """Yields the layers of the stacks that `module` itself runs, and its other larger parts."""
    for child in module.children():
        if not has_forward(child):
            if not isinstance(child, torch.jit.ScriptModule):
                yield from layers(child, with_others)
        elif (with_others or is_stack(module)) and list(child.children()):
            if next(child.parameters(), None) is not None:
                yield child
