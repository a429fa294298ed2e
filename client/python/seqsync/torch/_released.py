"""Keeps the names that pickles of released versions contain importable."""

from __future__ import annotations

import importlib
import sys
from types import ModuleType
from typing import Any

# The module of commit a3e76d3: today's module, and the names in it that a pickle can have.
_MOVED = {
    "_context": ("_core.context", ["Context"]),
    "_mask": ("_plan.mask", ["Mask"]),
    "_wrap": ("_models.wrap", ["run"]),
    "_diffusion": ("_models.diffusers", ["Diffusion", "Axis"]),
    "_transformers": (
        "_models.transformers.adapter",
        ["Transformers", "NoCache", "_alibi_forward"],
    ),
}


class _Moved(ModuleType):
    """Imports today's module only when a pickle asks, since that may import transformers."""

    def __getattr__(self, name: str) -> Any:
        module, names = _MOVED[self.__name__.rpartition(".")[2]]
        if name not in names:
            raise AttributeError(name)
        return getattr(importlib.import_module(f"seqsync.torch.{module}"), name)


def install() -> None:
    for name in _MOVED:
        sys.modules[f"seqsync.torch.{name}"] = _Moved(f"seqsync.torch.{name}")
