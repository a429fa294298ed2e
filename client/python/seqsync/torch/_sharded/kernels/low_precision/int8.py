"""Entries for the 8-bit products of bitsandbytes.

Each token has its own scale. But with a threshold, a column stays in high precision for all tokens
if any token exceeds the threshold in it. So each rank appends a row that does so in the columns in
which any rank has an outlier.
"""

from __future__ import annotations

import torch
from torch import Tensor

from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.kernels.low_precision import all_tokens
from seqsync.torch._sharded.kernels.pattern import Declined, KernelCall, Mismatch
from seqsync.torch._sharded.kernels.run import run_local, run_split, wrap_results
from seqsync.torch._sharded.kernels.split import local_part
from seqsync.torch._sharded.kernels.table import READ_STATE, entry

_PATTERN = "A:...* B:** bias:* -> ...* | state"


def _int8_product(kernel: KernelCall) -> object:
    if kernel.arguments["B"].requires_grad:
        raise Declined("it trains its 8-bit weight (has_fp16_weights=True)")
    state = kernel.arguments["state"]
    if state is None or state.threshold <= 0:
        return run_split(kernel)
    split = all_tokens.split_tokens(kernel, with_padding=True)

    call = kernel.op.call
    local = local_part(call, kernel.first, split)
    rows = local.flatten(0, -2)
    extended = torch.cat([rows, _row_of_outliers(call, rows, state.threshold)])
    y = run_local(kernel, split, A=extended)
    if not all_tokens.is_tested("bitsandbytes"):
        _check_outliers(call, getattr(state, "idx", None), extended[-1:])
    # The node would keep this copy, of which only the gradient of the weight could make use.
    if hasattr(y.grad_fn, "tensors"):
        y.grad_fn.tensors = [None if x is extended else x for x in y.grad_fn.tensors]
    return wrap_results(kernel, split, y[:-1].unflatten(0, local.shape[:-1]))


def _row_of_outliers(call: SplitCall, rows: Tensor, threshold: float) -> Tensor:
    """Returns a row with an outlier wherever a token of any rank has one. Collective."""
    has_outlier = (rows.detach().half().abs() >= threshold).any(0, keepdim=True)
    return all_tokens.max_over_ranks(call, has_outlier).to(rows.dtype) * (2 * threshold)


def _check_outliers(call: SplitCall, columns: object, row: Tensor) -> None:
    """Raises `Mismatch` unless the library has chosen the `columns` of `row` on all ranks."""
    expected = row[0].nonzero().flatten().tolist()
    is_right = isinstance(columns, Tensor) and columns.tolist() == expected
    if not call.group.on_all_ranks(is_right):
        raise Mismatch("this version finds its outliers in another way")


entry("_functions.MatMul8bitLt", _PATTERN, _int8_product)
# For training on CPUs, bitsandbytes dequantizes the weight, and leaves the input as it is.
entry("_functions.MatMul8bitFp", _PATTERN)
READ_STATE.update(["_functions.MatMul8bitLt", "_functions.MatMul8bitFp"])
