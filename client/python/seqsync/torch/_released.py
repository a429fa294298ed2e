"""Keeps the names that pickles of released versions contain importable."""

from __future__ import annotations

import importlib
import sys
from types import ModuleType
from typing import Any

# For each module of commit a3e76d3, where the names that a pickle can have are today.
_MOVED = {
    "_context": {"Context": "_core.context.Context"},
    "_mask": {"Mask": "_plan.mask.Mask"},
    "_wrap": {"run": "_models.wrap.run"},
    "_diffusion": {"Diffusion": "_models.adapter.Adapter", "Axis": "_released.Retired"},
    "_transformers": {
        "Transformers": "_models.adapter.Adapter",
        "NoCache": "_models.transformers.family.NoCache",
        "_alibi_forward": "_models.transformers.alibi.forward",
    },
}


class Retired:
    """An object that today's adapter drops."""


class _Moved(ModuleType):
    """Imports today's module only when a pickle asks, since that may import transformers."""

    def __getattr__(self, name: str) -> Any:
        if not (path := _MOVED[self.__name__.rpartition(".")[2]].get(name)):
            raise AttributeError(name)
        module, _, name = path.rpartition(".")
        return getattr(importlib.import_module(f"seqsync.torch.{module}"), name)


def install() -> None:
    for name in _MOVED:
        sys.modules[f"seqsync.torch.{name}"] = _Moved(f"seqsync.torch.{name}")
