"""PyTorch's kernels on the CPU, and seqsync's own for a layer whose K/V the plan streams."""

from __future__ import annotations

from torch import Tensor

from seqsync.torch._kernels import native, tiled
from seqsync.torch._kernels.options import Options
from seqsync.torch._transport.base import Exchange

SPLITS = tiled.SPLITS
STREAMS = True


def forward(
    kv: Exchange, options: Options, q: Tensor, sinks: Tensor | None
) -> tuple[Tensor, Tensor]:
    return (native.forward if native.is_streamed(kv) else tiled.forward)(kv, options, q, sinks)


def backward(
    kv: Exchange, options: Options, rows: list[Tensor], sinks: Tensor | None
) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
    return (native.backward if native.is_streamed(kv) else tiled.backward)(kv, options, rows, sinks)
