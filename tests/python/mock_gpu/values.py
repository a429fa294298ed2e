"""The values of the CUDA operators that have no CPU kernel, or one that differs.

operators.cpp calls a function here after the real host code. The function has the operator's name,
and gets the host's view of the arguments by their names. It also gets these:

    results       the tensors that the host code has allocated, which the function fills
    seed          for its random numbers
    has_values    False if the operands are too large to have any
"""

import contextlib
import ctypes
import itertools
import math
import os
import re

import torch

from mock_gpu import attention

GROUPS_MAX = 1023  # of the one kernel for grouped products

_libraries = []  # their registrations last as long as they do


def native_dropout(input, p, train, results, seed, has_values):
    if not has_values:
        return
    output, mask = results
    p = 0 if train is False else p
    generator = torch.Generator().manual_seed(seed)
    mask.copy_(torch.rand(input.shape, generator=generator, device="cpu") >= p)
    output.copy_(input.float() * mask * (1 / (1 - p) if p < 1 else 0))


def _fused_rms_norm(input, normalized_shape, weight, eps, results, has_values, **_):
    if not has_values:
        return
    output, rstd = results
    x = input.to(rstd.dtype)
    mean_square = x.square().mean(tuple(range(-len(normalized_shape), 0)), keepdim=True)
    factor = torch.rsqrt(mean_square + (torch.finfo(x.dtype).eps if eps is None else eps))
    output.copy_(x * factor * (1 if weight is None else weight))
    rstd.copy_(factor.view_as(rstd))


def _fused_rms_norm_backward(
    grad_out, input, normalized_shape, rstd, weight, results, has_values, **_
):
    if not has_values:
        return
    grad_input, grad_weight = results
    axes = tuple(range(-len(normalized_shape), 0))
    rstd = rstd.reshape(*input.shape[: axes[0]], *[1] * len(axes))
    normalized = input * rstd
    grad = grad_out.to(rstd.dtype)
    if grad_input is not None:
        inner = grad * (1 if weight is None else weight)
        grad_input.copy_(rstd * (inner - normalized * (inner * normalized).mean(axes, True)))
    if grad_weight is not None:
        grad_weight.copy_((grad * normalized).reshape(-1, *normalized_shape).sum(0))


def cudnn_batch_norm(input, weight, bias, running_mean, running_var, results, has_values, **others):
    if has_values:
        statistics = running_mean, running_var, others["training"]
        factors = others["exponential_average_factor"], others["epsilon"]
        _fill(
            results, torch.native_batch_norm(input.to(weight), weight, bias, *statistics, *factors)
        )


def cudnn_batch_norm_backward(input, grad_output, weight, epsilon, results, has_values, **others):
    if has_values:
        operands = grad_output.to(weight), input.to(weight), weight, None, None
        saved = others["save_mean"], others["save_var"]  # which is the inverse deviation
        backward = torch.ops.aten.native_batch_norm_backward
        _fill(results, backward(*operands, *saved, True, epsilon, [True] * 3))


_BILINEAR = 0, 0, True  # cuDNN's only mode, padding and alignment of the corners


def cudnn_grid_sampler(self, grid, results, has_values, **_):
    if has_values:
        _fill(results, [torch.grid_sampler_2d(self.double(), grid.double(), *_BILINEAR)])


def cudnn_grid_sampler_backward(self, grid, grad_output, results, has_values, **_):
    if has_values:
        operands = (x.double() for x in (grad_output, self, grid))
        _fill(results, torch.ops.aten.grid_sampler_2d_backward(*operands, *_BILINEAR, [True] * 2))


def _channels_last(x):
    return x.double().movedim(1, -1)


def batch_norm_stats(input, eps, results, has_values, **_):
    if has_values:
        variance, mean = torch.var_mean(_channels_last(input).flatten(0, -2), 0, correction=0)
        _fill(results, (mean, torch.rsqrt(variance + eps)))


def batch_norm_gather_stats_with_counts(mean, invstd, counts, eps, results, has_values, **others):
    if not has_values:
        return
    total = counts.double().sum()
    shares = counts.double() / total
    joint_mean = shares @ mean.double()
    variance = shares @ (invstd.double() ** -2 - eps + (mean - joint_mean).square())
    _fill(results, (joint_mean, torch.rsqrt(variance + eps)))
    latest = {"running_mean": joint_mean, "running_var": variance * total / (total - 1)}
    for name, value in latest.items():
        if (running := others[name]) is not None:
            running.lerp_(value.to(running), others["momentum"])


def batch_norm_elemt(input, weight, bias, mean, invstd, results, has_values, **_):
    if has_values:
        scaled = (_channels_last(input) - mean) * invstd * (1 if weight is None else weight)
        results[0].movedim(1, -1).copy_(scaled + (0 if bias is None else bias))


def batch_norm_backward_reduce(grad_out, input, mean, invstd, results, has_values, **_):
    if has_values:
        grad, x = (_channels_last(each).flatten(0, -2) for each in (grad_out, input))
        products = (grad * (x - mean)).sum(0)
        _fill(results, (grad.sum(0), products, products * invstd, grad.sum(0)))


def batch_norm_backward_elemt(grad_out, input, mean, invstd, weight, results, has_values, **others):
    if has_values:
        along_input = (_channels_last(input) - mean) * invstd.square() * others["sum_dy_xmu"]
        grad = _channels_last(grad_out) - (others["sum_dy"] + along_input) / others["count"].sum()
        results[0].movedim(1, -1).copy_(grad * invstd * (1 if weight is None else weight))


_SYNC_BATCH_NORM = (
    batch_norm_stats,
    batch_norm_gather_stats_with_counts,
    batch_norm_elemt,
    batch_norm_backward_reduce,
    batch_norm_backward_elemt,
)


def _fill(results, values):
    for result, value in zip(results, values, strict=False):  # cuDNN adds a workspace
        if result is not None and result.numel():
            result.copy_(value)


def _grouped_mm(self, mat2, offs, results, has_values, **_):
    """No kernel writes the results beyond the last offset, so they are NaN."""
    (out,) = results
    ends = [] if offs is None else offs.tolist()
    if ends and has_values:
        axis = 0 if mat2.dim() == 3 else 1
        length = (mat2 if self.dim() == 3 else self).shape[axis]
        bounds = [0, *ends, length]
        assert bounds == sorted(bounds), "the offsets must rise, and stay within the operand"
    major, _ = torch.cuda.get_device_capability()
    if ends and self.dtype == torch.bfloat16 and major in (9, 10):
        _check_groups(self, mat2, [end - start for start, end in itertools.pairwise([0, *ends])])
    if not has_values:
        return
    out.copy_(torch._grouped_mm(self, mat2, offs))
    if ends and out.dim() == 2:
        (out if self.dim() == 2 else out.t())[ends[-1] :].fill_(math.nan)


def _check_groups(a, b, sizes):
    """These are the assertions in the device code of GroupMMCommon.cuh."""
    assert len(sizes) <= GROUPS_MAX, f"the kernel takes at most {GROUPS_MAX} groups"
    is_a_by_rows, is_b_by_rows = (x.stride(-1) == 1 for x in (a, b))
    if b.dim() == 3:
        divides_dense_axis = not is_a_by_rows
    elif a.dim() == 3:
        divides_dense_axis = True  # that of the result
    else:
        divides_dense_axis = is_a_by_rows or not is_b_by_rows
        assert all(sizes) or not divides_dense_axis, "in this layout, no group may be empty"
    is_aligned = all(size * a.itemsize % 16 == 0 for size in sizes[:-1])
    assert is_aligned or not divides_dense_axis, "a group is not aligned to 16 bytes"


def log_sigmoid_backward(grad_output, self, results, has_values, **_):
    """The CPU's kernel reads a buffer, which CUDA's forward pass leaves empty."""
    if has_values:
        results[0].copy_(grad_output * torch.sigmoid(-self.float()))


def histc(self, bins, min, max, results, has_values, **_):
    """Unlike the CPU's kernel, it takes integers."""
    if has_values:
        results[0].copy_(torch.histc(self.double(), bins, min, max))


def _int_mm(self, mat2, results, has_values, **_):
    """The CPU's kernel of PyTorch 2.4 saturates its partial sums on a processor without VNNI."""
    if has_values:
        results[0].copy_(self.double() @ mat2.double())


def _histc_with_range(keys, x, bins=100, min=0, max=0):
    """Without a range, the host code would read that of `x` from kernels that compute nothing."""
    if x.is_cuda and min == max and x.numel():
        min, max = x.min().item(), x.max().item()
        if min == max:
            min, max = min - 1, max + 1
    below = keys.remove(torch._C.DispatchKey.BackendSelect)
    return torch.ops.aten.histc.default.redispatch(below, x, bins, min, max)


def _register(library, function):
    name = function.__name__
    if not hasattr(torch.ops.aten, name):
        return  # this PyTorch is older than the operator
    schema = getattr(torch.ops.aten, name).default._schema
    parameters = str(schema).partition("(")[2].rpartition(") -> ")[0]
    positional = re.sub(r"=[^,]*|\*, ", "", parameters)
    library.define(f"{name}({positional}, Tensor?[] results, int seed, bool has_values) -> ()")
    names = [argument.name for argument in schema.arguments] + ["results", "seed", "has_values"]

    def call(*arguments):
        with torch._C._DisableTorchDispatch():
            function(**dict(zip(names, arguments, strict=True)))

    library.impl(name, call, "CPU")


def _register_mixed_products(library):
    """Only CUDA has products with `out_dtype`. Their factors arrive in float32."""

    def product_of(name):
        def product(*arguments, out=None, **keywords):
            result = getattr(torch, name)(*arguments[:-1], **keywords)
            return result if out is None else out.copy_(result)

        return product

    for name in ("mm", "bmm", "addmm", "baddbmm"):
        for overload in {"dtype", "dtype_out"} & {*getattr(torch.ops.aten, name).overloads()}:
            library.impl(f"{name}.{overload}", product_of(name), "CPU")


@contextlib.contextmanager
def _without_stderr():
    """PyTorch warns once that a kernel is replaced."""
    stderr = os.dup(2)
    with open(os.devnull, "w") as null:
        os.dup2(null.fileno(), 2)
    try:
        yield
    finally:
        os.dup2(stderr, 2)
        os.close(stderr)


def install():
    own = torch.library.Library("mock_gpu", "DEF")
    aten = torch.library.Library("aten", "IMPL")
    _libraries.extend([own, aten])
    norms = _fused_rms_norm, _fused_rms_norm_backward, cudnn_batch_norm, cudnn_batch_norm_backward
    others = native_dropout, _grouped_mm, log_sigmoid_backward, histc, _int_mm
    others += cudnn_grid_sampler, cudnn_grid_sampler_backward
    for function in (*others, *norms, *_SYNC_BATCH_NORM, *attention.OPERATORS):
        _register(own, function)
    _register_mixed_products(aten)
    aten.impl("histc", _histc_with_range, "BackendSelect", with_keyset=True)
    operators = ctypes.PyDLL(os.environ["MOCK_GPU_BUILD"])
    with _without_stderr():
        operators.mock_gpu_wrap_kernels()
