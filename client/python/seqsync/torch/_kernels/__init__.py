"""The arithmetic of attention. A kernel is a module with the members of `Kernel`."""

from __future__ import annotations

from typing import Protocol

from torch import Tensor

from seqsync.torch._kernels.options import Options
from seqsync.torch._transport.base import Exchange


class Kernel(Protocol):
    """Tensors are [rows, heads, head_dim], and this rank's rows are in the order of the plan."""

    SPLITS: tuple[str, ...]  # that it can compute; every kernel has "keys"
    STREAMS: bool  # whether it can take streamed K/V; the planner requires it for other splits

    def forward(
        self, kv: Exchange, options: Options, q: Tensor, sinks: Tensor | None
    ) -> tuple[Tensor, Tensor]:
        """Returns the output, and the log-sum-exp in float32.

        A row that sees no key gives 0 and -inf.
        """

    def backward(
        self, kv: Exchange, options: Options, rows: list[Tensor], sinks: Tensor | None
    ) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
        """Returns the gradients of q, k, v and `sinks` in float32.

        `rows` holds q, the output, the log-sum-exp and the output's gradient.
        dk and dv are over the queries of all ranks, but in cross-attention over this rank's only.
        """
