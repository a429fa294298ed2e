"""Knows the modules in which frameworks wrap a model."""

from __future__ import annotations

from collections.abc import Iterator

from torch import nn

from seqsync.torch._internals import compat, fsdp1

_ENGINE = "DeepSpeedEngine"
_FABRIC = "_FabricModule"
_ZERO_WRAPPERS = {_ENGINE, "ModelWrapper"}  # the latter is ColossalAI's
_WRAPPERS = {"DistributedDataParallel", *_ZERO_WRAPPERS}


def _class_names(module: nn.Module) -> set[str]:
    return {base.__name__ for base in type(module).__mro__}


def layers_of(model: nn.Module) -> Iterator[nn.Module]:
    """Yields `model`, and each module that it wraps, down to the script's own."""
    while True:
        yield model
        if inner := compat.compiled_original(model):
            model = inner
        elif fsdp1.is_unit(model):
            model = fsdp1.module_of(model)
        elif _FABRIC in _class_names(model):
            model = model.get_submodule("_forward_module")
        elif _class_names(model) & _WRAPPERS and hasattr(model, "module"):
            model = model.get_submodule("module")
        else:
            return


def unwrap(model: nn.Module) -> nn.Module:
    *_, module = layers_of(model)
    return module


def is_engine(module: nn.Module) -> bool:
    return _ENGINE in _class_names(module)


def has_zero(model: nn.Module) -> bool:
    """Returns whether an optimizer takes the gradients away during the backward pass."""
    return any(_class_names(layer) & _ZERO_WRAPPERS for layer in layers_of(model))
