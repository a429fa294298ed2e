"""Passes a module to a node of a captured graph, which can take only tensors and constants.

A constant, such as the module's name, would give each layer a graph of its own. So an empty tensor
stands for the module, and is an input of the graph as the module's parameters are.
"""

from __future__ import annotations

import weakref
from typing import cast

import torch
from torch import Tensor, nn


class _Handle:
    """Hides the tensor from code that searches or copies a module's attributes."""

    def __init__(self, module: nn.Module) -> None:
        with torch.inference_mode(False):
            self.tensor = torch.empty(0, dtype=torch.uint8, device="cpu")
        vars(self.tensor)["module"] = weakref.ref(module)

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return type(None), ()  # a copy of the module gets its own handle


def attach(model: nn.Module) -> None:
    """Gives a handle to each module of `model` that has none."""
    for module in model.modules():
        handle = vars(module).get("_seqsync_handle")
        if handle is None or module_of(handle.tensor) is not module:
            vars(module)["_seqsync_handle"] = _Handle(module)


def of(module: nn.Module) -> Tensor | None:
    handle: _Handle | None = getattr(module, "_seqsync_handle", None)
    return None if handle is None else handle.tensor


def module_of(handle: Tensor) -> nn.Module:
    return cast(nn.Module, vars(handle)["module"]())
