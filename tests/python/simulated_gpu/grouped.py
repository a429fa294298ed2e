"""The rules of CUDA's grouped matrix product, and the `histc` that counts each expert's tokens.

The CPU kernel of `torch._grouped_mm` shares the checks of dtypes, shapes and strides with CUDA's
(GroupedMMUtils.h). This file adds those that only a GPU makes:

    all paths                       operands, and each matrix of a stack, start at 16 bytes
    bfloat16 on Hopper, Blackwell   one kernel, with the rules of GroupMMCommon.cuh for the offsets
    otherwise                       a product for each group, after the host has read the offsets

No path writes the results beyond the last offset, so they are NaN here.
"""

import itertools
import math

import torch

import simulated_gpu
from simulated_gpu import CAPABILITY

_GROUPS_MAX = 1023
library = torch.library.Library("aten", "IMPL")
_product = torch.library.get_kernel("aten::_grouped_mm", "CUDA")
_histogram = torch.library.get_kernel("aten::histc", "CUDA")


def _check_alignment(x):
    unit = 16 // x.itemsize
    assert x.storage_offset() % unit == 0, "a tensor is not aligned to 16 bytes"
    assert x.dim() == 2 or x.stride(0) % unit == 0, "a group is not aligned to 16 bytes"


def _check_one_kernel(a, b, sizes):
    """`sizes` are those of the groups. Where they divide a dense axis, each must start aligned."""
    assert len(sizes) <= _GROUPS_MAX, f"the kernel takes at most {_GROUPS_MAX} groups"
    is_a_by_rows, is_b_by_rows = (x.stride(-1) == 1 for x in (a, b))
    if b.dim() == 3:
        divides_dense_axis = not is_a_by_rows
    elif a.dim() == 3:
        divides_dense_axis = True  # that of the result
    else:
        divides_dense_axis = is_a_by_rows or not is_b_by_rows
        assert all(sizes) or not divides_dense_axis, "in this layout, no group may be empty"
    if divides_dense_axis:
        assert all(n * a.itemsize % 16 == 0 for n in sizes[:-1]), (
            "a group is not aligned to 16 bytes"
        )


def _grouped_mm(keys, a, b, offs=None, bias=None, out_dtype=None):
    _check_alignment(a)
    _check_alignment(b)
    if offs is None:
        return _product.call_boxed(keys, a, b, offs, bias, out_dtype)
    if a.dtype == torch.bfloat16 and CAPABILITY[0] in (9, 10):
        with simulated_gpu.hidden():
            ends = offs.tolist()
        _check_one_kernel(a, b, [end - start for start, end in itertools.pairwise([0, *ends])])
    else:
        ends = offs.tolist()
    length = len(a) if b.dim() == 3 else b.shape[1] if a.dim() == 3 else a.shape[1]
    assert [0, *ends, length] == sorted([0, *ends, length]), (
        "the offsets must rise, and stay within the operand"
    )
    out = _product.call_boxed(keys, a, b, offs, bias, out_dtype)
    if out.dim() == 2:
        with simulated_gpu.hidden():
            (out if a.dim() == 2 else out.t())[ends[-1] :].fill_(math.nan)
    return out


def _histc(keys, x, bins=100, min=0, max=0):
    """Unlike the CPU's kernel, it takes integers. Equal limits make the host read the range."""
    if min == max and x.numel():
        x.min().item()
    if x.is_floating_point():
        return _histogram.call_boxed(keys, x, bins, min, max)
    return _histogram.call_boxed(keys, x.double(), bins, min, max).to(x.dtype)


library.impl("_grouped_mm", _grouped_mm, "CUDA", with_keyset=True, allow_override=True)
library.impl("histc", _histc, "CUDA", with_keyset=True, allow_override=True)
