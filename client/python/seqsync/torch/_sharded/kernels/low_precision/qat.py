"""Entries for quantization-aware training of torchao.

Its fake quantizers consist of PyTorch's operators, but for the choice of scales and the rounding.
"""

from __future__ import annotations

import functools

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.kernels.low_precision import all_tokens
from seqsync.torch._sharded.kernels.pattern import Declined, KernelCall, Mismatch
from seqsync.torch._sharded.kernels.run import run_split
from seqsync.torch._sharded.kernels.split import local_part
from seqsync.torch._sharded.kernels.table import entry
from seqsync.torch._sharded.rules import float8
from seqsync.torch._sharded.tensor import is_split

_SPANS_TOKENS = "a block of its argument block_size spans several tokens"
_INTEGER_OPTIONS = (
    "mapping_type block_size target_dtype quant_min quant_max eps scale_dtype zero_point_dtype"
)


def _is_within_tokens(kernel: KernelCall) -> bool:
    """Whether each scale belongs to one token, or to a group of its channels."""
    block_size = kernel.arguments["block_size"]
    has_all_axes = len(block_size) == kernel.first.tensor.ndim
    return has_all_axes and all(size == 1 for size in block_size[:-1])


def _integer_scales(kernel: KernelCall, for_groups: bool) -> object:
    """With one block for each token, the results lack the axis of the channels."""
    if not _is_within_tokens(kernel):
        raise Mismatch(_SPANS_TOKENS)
    size = kernel.arguments["block_size"][-1]
    has_groups = size == 1 or size != kernel.first.tensor.shape[-1]
    if has_groups != for_groups:
        raise Mismatch("its blocks have another size")
    return run_split(kernel)


def _float8_scales(kernel: KernelCall) -> object:
    if _is_within_tokens(kernel):
        return run_split(kernel)
    x = kernel.first.tensor
    if tuple(kernel.arguments["block_size"]) != tuple(x.shape):
        raise Declined(_SPANS_TOKENS)
    if not all_tokens.is_tested("torchao") and (reason := _why_unknown(kernel)):
        raise Mismatch(reason)
    split = all_tokens.split_tokens(kernel, with_padding=True)
    if split.groups and split.groups < kernel.op.call.group.size:  # some would count twice
        raise Declined("it has fewer tokens than there are ranks")
    call = kernel.op.call
    largest = _largest_magnitude(call, local_part(call, kernel.first, split))
    ones = [1] * x.ndim
    return kernel.run(tensor=largest.view(ones), block_size=ones)


@compat.unrecorded
def _why_unknown(kernel: KernelCall) -> str | None:
    x = kernel.first.tensor
    meta = torch.empty(x.shape, dtype=x.dtype, device="meta")
    return all_tokens.why_not_by_maxima(lambda: kernel.run(tensor=meta), x.shape)


def _largest_magnitude(call: SplitCall, local: Tensor) -> Tensor:
    """Returns `abs().amax()` over all ranks. As there, equal maxima share the gradient."""
    magnitudes = local.abs()
    largest = all_tokens.max_over_ranks(call, magnitudes.detach().amax().view(1))
    is_largest = ~(magnitudes < largest)  # which includes a NaN
    # In float64, the mean of equal values is exact.
    total = magnitudes.where(is_largest, 0).sum(dtype=torch.float64)
    total, count = moves.add_up(call, torch.stack([total, is_largest.sum(dtype=torch.float64)]))
    mean: Tensor = total / count.detach()
    return mean.to(local.dtype)


def _round_to_float8(kernel: KernelCall) -> object:
    x = kernel.first.tensor
    if not is_split(x):
        raise Declined
    return float8.narrowed(kernel.op.call, x, kernel.run(x=x.local))


entry(
    "torchao::choose_qparams_affine",
    f"input:...* -> ... ... | {_INTEGER_OPTIONS}",
    functools.partial(_integer_scales, for_groups=False),
)
entry(
    "torchao::choose_qparams_affine",
    f"input:...* -> ...* ...* | {_INTEGER_OPTIONS}",
    functools.partial(_integer_scales, for_groups=True),
)
entry(
    "torchao::choose_scale_float8",
    "tensor:...* -> ...* | block_size float8_dtype scale_dtype hp_value_lb hp_value_ub",
    _float8_scales,
)
entry("quant_primitives._Round", "x:... -> ...")
entry("quant_primitives._RoundToFloat8", "x:... -> ... | float8_dtype", _round_to_float8)
