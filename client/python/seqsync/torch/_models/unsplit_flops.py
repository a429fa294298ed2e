"""Counts the FLOPs of the linear and convolution layers of a call that runs unsplit."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from seqsync import _patches
from seqsync.torch._internals import compat

_CONVOLUTIONS = nn.Conv1d, nn.Conv2d, nn.Conv3d
_TRANSPOSED = nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d
LAYERS = nn.Linear, *_CONVOLUTIONS, *_TRANSPOSED


class LayerFlops:
    """A lower bound. A dispatch mode would see all operators, but slow each of them down."""

    total = 0

    @contextlib.contextmanager
    def counting(self) -> Iterator[None]:
        if compat.uses_compile():  # a new hook would have the model compiled again
            yield
            return
        with _patches.global_module_hook("forward", self._add):
            yield

    def _add(self, layer: nn.Module, _args: object, output: object) -> None:
        if not isinstance(layer, LAYERS) or not isinstance(output, Tensor):
            return
        if isinstance(layer, nn.Linear):
            self.total += 2 * output.numel() * layer.in_features
            return
        terms = layer.in_channels // layer.groups * torch.Size(layer.kernel_size).numel()
        spacing = torch.Size(layer.stride).numel() if layer.transposed else 1
        self.total += 2 * output.numel() * terms // spacing
