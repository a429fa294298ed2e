"""Entries for the functions behind FlashAttention's `unpad_input` and `pad_input`.

They only index rows, so the rules of indexing do their work, and each token stays on its rank.
"""

from __future__ import annotations

from seqsync.torch._sharded.kernels.pattern import Declined, KernelCall
from seqsync.torch._sharded.kernels.table import entry
from seqsync.torch._sharded.tensor import from_local, full_tensor, is_split


def unpad(kernel: KernelCall) -> object:
    return kernel.first.tensor.index_select(0, kernel.arguments["indices"])


def pad(kernel: KernelCall) -> object:
    call = kernel.op.call
    values = kernel.first.tensor
    if not is_split(values):
        raise Declined
    indices = full_tensor(kernel.arguments["indices"]).cpu()
    ranks = call.blocks(int(kernel.arguments["first_axis_dim"])).ranks.clone()
    if values.axes == (0,) and not values.placement.skips_padding:
        ranks[indices] = values.placement.ranks
    placement = call.placement(ranks)
    zeros = values.local.new_zeros(placement.count, *values.shape[1:])
    padded = from_local(call, zeros, (0,), placement)
    padded[indices] = values
    return padded


entry("bert_padding.IndexFirstAxis", "input:T... indices:* -> *...", unpad)
entry("bert_padding.IndexPutFirstAxis", "values:T... indices:* -> *... | first_axis_dim", pad)
