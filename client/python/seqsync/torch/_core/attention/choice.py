"""How the attention calls of one kind run. `routing.py` decides that once in a step."""

from __future__ import annotations

import os
from typing import NamedTuple

import torch

from seqsync.errors import UnsupportedError
from seqsync.torch._kernels import Kernel, native, tiled, varlen
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._transport.base import Exchange


class HostKernels(NamedTuple):
    """The kernels of a call. Only the plan of each pass tells whether its K/V are streamed."""

    default: Kernel
    streamed: Kernel | None = None  # replaces a default that cannot take streamed K/V

    @classmethod
    def choose(cls, device: torch.device, torch_is_faster: bool) -> HostKernels:
        """Returns PyTorch's kernels (`tiled`), the C library's (`native`), or both."""
        if device.type not in ("cpu", "cuda"):
            raise UnsupportedError(
                f"attention on device '{device.type}' is not supported: use CUDA or the CPU"
            )
        if device.type == "cuda" or os.environ.get("SEQSYNC_STAGING") == "1":
            return cls(tiled)
        requested = os.environ.get("SEQSYNC_KERNELS")
        prefers_torch = requested == "torch" if requested else torch_is_faster
        if prefers_torch:
            return cls(tiled, streamed=native)
        return cls(native)

    @property
    def splits(self) -> tuple[str, ...]:
        return self.default.SPLITS

    @property
    def can_stream(self) -> bool:
        return self.default.STREAMS or self.streamed is not None

    def serving(self, kv: Exchange) -> Kernel:
        """Returns the kernel for the pass that reads `kv`."""
        if self.streamed is not None and native.is_streamed(kv):
            return self.streamed
        return self.default


class AttentionChoice(NamedTuple):
    """How the calls of one kind run in a step."""

    layer: Layer  # as the planner gets it
    kernels: HostKernels  # if it takes the host transport
    problem: varlen.Problem | None = None  # if it takes the device transport
    script_kernel: str | None = None  # that the script's function runs there
    runs_script: bool = False
