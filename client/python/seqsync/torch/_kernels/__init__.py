"""The arithmetic of attention. A kernel is a module with the members of `Kernel`."""

from __future__ import annotations

import os
from typing import Protocol

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._kernels import mixed, native, tiled
from seqsync.torch._kernels.options import Options
from seqsync.torch._transport.base import Exchange, Transport


class Kernel(Protocol):
    """Tensors are [rows, heads, head_dim], and this rank's rows are in the order of the plan."""

    SPLITS: tuple[str, ...]  # that it can compute; every kernel has "keys"
    STREAMS: bool  # whether it can take streamed K/V; the planner requires it for other splits

    def forward(
        self, kv: Exchange, options: Options, q: Tensor, sinks: Tensor | None
    ) -> tuple[Tensor, Tensor]:
        """The output, and the log-sum-exp in float32. A row that sees no key gives 0 and -inf."""

    def backward(
        self, kv: Exchange, options: Options, rows: list[Tensor], sinks: Tensor | None
    ) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
        """The gradients of q, k, v and `sinks` in float32. `rows`: q, out, lse, out's gradient.

        dk and dv are over the queries of all ranks, but in cross-attention over this rank's only.
        """


def choose(device: torch.device, transport: Transport, torch_is_faster: bool) -> Kernel:
    if device.type not in ("cpu", "cuda"):
        raise UnsupportedError(
            f"attention on device '{device.type}' is not supported: use CUDA or the CPU"
        )
    if not native.serves(device, transport) or os.environ.get("SEQSYNC_STAGING") == "1":
        return tiled
    asked = os.environ.get("SEQSYNC_KERNELS")
    return mixed if (asked == "torch" if asked else torch_is_faster) else native
