"""The adapter's part in skipping padding. `transformers/padding.py` decides for each model."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import nn

from seqsync.torch._models.structure import Inputs
from seqsync.torch._models.wrap import Wrapping
from seqsync.torch._sharded.call import SplitCall


class Padding:
    def may_skip(
        self,
        module: nn.Module,
        libraries: list[nn.Module],
        inputs: Inputs,
        previous: SplitCall | None,
    ) -> bool:
        """`libraries` are the models of transformers in `module`."""
        return bool(libraries)

    def run(
        self,
        call: SplitCall,
        module: nn.Module,
        libraries: list[nn.Module],
        inputs: Inputs,
        device: torch.device,
        forward: Callable[[], Wrapping],
    ) -> Wrapping:
        return forward()
