"""Chooses the kernel for a call of `_plan/segments.py`, whose result may be merged with others.

    kernel = choose(call, q, k, v, options)
    out, lse, backward = kernel.run(call, q, k, v, options)

It takes the fastest one that the script would get: its own FlashAttention, else the kernel that
PyTorch prefers among those that `sdpa_kernel` has left on. Tensors are as in `fused.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.torch._kernels import blockwise, flash_library, fused, names
from seqsync.torch._kernels.options import Options, Partial
from seqsync.torch._plan.segments import VarlenCall
from seqsync.torch._plan.shapes import Layer


class VarlenKernel(NamedTuple):
    name: str
    run: Callable[[VarlenCall, Tensor, Tensor, Tensor, Options], Partial]


_PRODUCTS = VarlenKernel(names.PRODUCTS, blockwise.products)


def choose(call: VarlenCall, q: Tensor, k: Tensor, v: Tensor, options: Options) -> VarlenKernel:
    library = options.flash_varlen
    is_16_bits = q.dtype != torch.float32
    if library and is_16_bits and flash_library.can_merge(library, q.device, q.dtype, q.shape[2]):
        return VarlenKernel(flash_library.name_of(library), flash_library.run)
    if options.softcap or options.dropout == 1:
        return _PRODUCTS
    if not q.is_cuda or torch.version.hip:
        return _PRODUCTS if options.dropout else VarlenKernel(names.FUSED, blockwise.dense_kernels)

    is_causal = call.causal and call.is_square
    preferred = fused.sdpa_choice(
        q[: call.q_longest], k[: call.k_longest], v[: call.k_longest], options.dropout, is_causal
    )
    if preferred == names.CUDNN and fused.fits_cudnn(call, q, k, options.dropout):
        return VarlenKernel(names.CUDNN, fused.cudnn)
    if preferred != names.EFFICIENT and _takes_flash(q.device, q.dtype, q.shape[2], options):
        return VarlenKernel(fused.flash_name(), fused.flash)
    if torch.backends.cuda.mem_efficient_sdp_enabled() or preferred == names.CUDNN:
        return VarlenKernel(names.EFFICIENT, fused.efficient)
    return _PRODUCTS


def _takes_flash(device: torch.device, dtype: torch.dtype, width: int, options: Options) -> bool:
    """If the script allows only cuDNN, flash is the nearest kernel for the calls that it lacks."""
    flags = torch.backends.cuda
    is_only_cudnn = flags.cudnn_sdp_enabled() and not flags.mem_efficient_sdp_enabled()
    is_allowed = flags.flash_sdp_enabled() or is_only_cudnn
    return is_allowed and fused.has_flash(device, dtype, width, options.dropout)


class Problem(NamedTuple):
    """What is known of a layer's attention before it is split."""

    layer: Layer
    device: torch.device
    options: Options
    longest: int  # of the sequences
    window: int | None  # the most keys that a query sees
    is_dense: bool  # whether it has one sequence and no mask

    def example_rows(self, heads: int, width: int) -> Tensor:
        """Returns a tensor without memory for its rows, by which PyTorch can choose a kernel."""
        row = torch.empty(1, heads, width, dtype=self.layer.dtype, device=self.device)
        return row.expand(self.longest, -1, -1)

    def expected_kernel(self) -> str:
        """Returns the name of the kernel that `choose` gives most of its calls."""
        longest = self.longest
        segments = 1 if self.is_dense else 2
        starts = torch.arange(segments + 1, device="cpu") * longest
        call = VarlenCall(
            None, None, starts, starts, longest, longest, not self.is_dense, self.window
        )
        q = self.example_rows(self.layer.heads, self.layer.kernel_width)
        kv = self.example_rows(self.layer.kv_heads, self.layer.kernel_width)
        return choose(call, q, kv, kv, self.options).name

    def pads(self) -> bool:
        """Whether the kernel may take as much memory for every segment as for the longest."""
        return self.device.type == "cuda" and self.expected_kernel() == names.EFFICIENT
