"""A model that the script compiles as a whole is compiled layer by layer in a split call.

The code around the layers describes masks, plans the step and defers the logits. A graph could hold
none of that. So the compiler is switched off in the modules above the outermost stacks, and on
again in their layers, which share one graph. A model without a stack is compiled as it is.
"""

from __future__ import annotations

import weakref

from torch import nn

from seqsync.torch import _dynamo, _private_names
from seqsync.torch._models.module_tree import is_stack
from seqsync.torch._sharded import traced
from seqsync.torch._sharded.call import SplitCall


class _Layers:
    """The layers of a model in one call. Modules are given by `id`, since they refer to calls."""

    def __init__(self, model: nn.Module) -> None:
        self.below: dict[int, list[int]] = {}  # for each module that is not in a layer
        self.compilers: dict[int, object] = {}  # kept for the recomputation of checkpoints
        self.disabled: set[int] = set()  # by `torch.compiler.disable` on a module above them
        self._find(model, in_stack=False)

    def _find(self, module: nn.Module, in_stack: bool) -> list[int]:
        if in_stack and "_seqsync_wrappers" in vars(module):
            return [id(module)]
        in_stack = in_stack or is_stack(module)
        layers = [layer for child in module.children() for layer in self._find(child, in_stack)]
        self.below[id(module)] = layers
        if layers and _dynamo.is_disabled(module.forward):
            self.disabled.update(layers)
        return layers


_by_call: weakref.WeakKeyDictionary[SplitCall, _Layers] = weakref.WeakKeyDictionary()


def compiler_inside(call: SplitCall, module: nn.Module, compiler: object) -> object:
    """Returns the compiler for the code of `module`, given that of its caller. None is off."""
    layers = _by_call.get(call)
    if not compiler:
        return layers.compilers.get(id(module), compiler) if layers else compiler
    if not traced.is_enabled:
        _private_names.COMPILE.check()  # warns of the graph breaks
        return compiler
    if layers is None:
        layers = _by_call[call] = _Layers(call.context.module)
    if below := layers.below.get(id(module)):
        layers.compilers.update(dict.fromkeys(set(below) - layers.disabled, compiler))
        return None
    return compiler
