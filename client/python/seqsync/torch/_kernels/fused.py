"""The calls of `_plan/segments.py` in PyTorch's CUDA kernels, and the conditions of each kernel.

Tensors are [rows, heads, head_dim] with one head_dim, a multiple of 8. The log-sum-exp is
[rows, heads] in float32. A kernel's `backward` must not refer to the large tensors of its forward
pass, since autograd keeps it.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._kernels import names
from seqsync.torch._kernels.options import Options, Partial
from seqsync.torch._plan.segments import VarlenCall
from seqsync.torch._transport.memory import upload

_BOTTOM_RIGHT = 2  # the memory-efficient kernel's number for that causal mask
_BY_BACKEND = {
    "CUDNN_ATTENTION": names.CUDNN,
    "EFFICIENT_ATTENTION": names.EFFICIENT,
    "MATH": names.PRODUCTS,
}


def sdpa_choice(q: Tensor, k: Tensor, v: Tensor, dropout: float, causal: bool) -> str:
    """Returns the kernel in which `scaled_dot_product_attention` would train on these rows."""
    backend = compat.sdpa_backend(_as_batch(q), _as_batch(k), _as_batch(v), dropout, causal)
    if backend in _BY_BACKEND:
        return _BY_BACKEND[backend]
    return flash_name() if q.is_cuda and not torch.version.hip else names.FUSED


def enabled_kernels() -> tuple[bool, ...]:
    """Returns the switches that `sdpa_kernel` sets."""
    flags = torch.backends.cuda
    return flags.cudnn_sdp_enabled(), flags.flash_sdp_enabled(), flags.mem_efficient_sdp_enabled()


def flash_name() -> str:
    """`activate_flash_attention_impl` replaces the kernel behind PyTorch's flash operators."""
    current = getattr(torch.nn.attention, "current_flash_attention_impl", str)()
    return {"FA3": names.FLASH_3, "FA4": names.FLASH_4}.get(current, names.TORCH_FLASH)


@functools.cache
def has_bfloat16(device: torch.device) -> bool:
    return torch.cuda.get_device_capability(device) >= (8, 0)


def has_flash(device: torch.device, dtype: torch.dtype, width: int, dropout: float) -> bool:
    """The conditions are those of PyTorch's sdp_utils.cpp, for training."""
    if not compat.has_version("torch", "2.7"):  # its log-sum-exp has another layout
        return False
    capability = torch.cuda.get_device_capability(device)
    has_little_shared_memory = (8, 6) <= capability <= (8, 9) or capability[0] == 12
    if has_little_shared_memory and (192 < width <= 224 or (width > 224 and dropout)):
        return False
    is_built = torch.backends.cuda.is_flash_attention_available()
    return is_built and dtype != torch.float32 and capability >= (8, 0) and width <= 256


def fits_cudnn(call: VarlenCall, q: Tensor, k: Tensor, dropout: float) -> bool:
    """Whether cuDNN serves a call for which SDPA would take it. It aligns masks at the top left.

    The conditions for several segments are those of torch/nn/attention/varlen.py.
    """
    if call.window is not None or (call.causal and not call.is_square):
        return False
    if call.segments == 1:
        return compat.has_version("torch", "2.5")  # before, the operator had other arguments
    if dropout or q.shape[2] > 128 or not compat.has_version("torch", "2.16"):
        return False
    if any(max(len(x) * x.stride(0), x.numel()) >= 2**31 for x in (q, k)):
        return False  # the offsets of segments are int32
    major, _ = torch.cuda.get_device_capability(q.device)
    needed = 91800 if call.q_longest > 128 else 92400
    return major in (9, 10) and call.q_longest > 1 and _cudnn_version() >= needed


@functools.cache
def _cudnn_version() -> int:
    return torch.backends.cudnn.version() or 0


def _as_batch(rows: Tensor) -> Tensor:
    return rows.transpose(0, 1)[None]


def _as_rows(batch: Tensor) -> Tensor:
    return batch[0].transpose(0, 1)


def dense(x: Tensor) -> Tensor:
    """Like `contiguous()`, which however keeps any stride along an axis of size 1.

    cuDNN checks those strides too, and a call may have a single query or a single head.
    """
    x = x.contiguous()
    if 1 not in x.shape:
        return x
    return x.as_strided(x.shape, [math.prod(x.shape[axis + 1 :]) for axis in range(x.ndim)])


def fix_gradient_layout(out: Tensor) -> Tensor:
    """Returns `out`, whose gradient will lie in memory as [samples, tokens, heads, head_dim].

    PyTorch 2.11 finds cuDNN's plan for a backward pass by the strides of Q, K and V alone. The plan
    has those of the first gradient too, and misreads any other. So all calls must use one layout.
    This is the one that a model's unsplit call has, if the model then merges the heads.
    """
    position = out.output_nr

    def with_layout(grads: Sequence[Tensor | None]) -> tuple[Tensor | None, ...]:
        result = list(grads)
        if (grad := grads[position]) is not None:
            result[position] = grad.transpose(1, 2).contiguous().transpose(1, 2)
        return tuple(result)

    if out.grad_fn:
        out.grad_fn.register_prehook(with_layout)
    return out


def _for_cudnn(grad: Tensor, q: Tensor, out: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Returns them in the layouts of an SDPA call, which may share their plan.

    The output of such a call orders its axes as Q does. See also `fix_gradient_layout`.
    """
    has_rows_first = q.stride(0) >= q.stride(1)
    return dense(grad), q if has_rows_first else dense(q), dense(out)


def starts(call: VarlenCall, q: Tensor) -> list[Tensor]:
    """Returns the first rows of the segments' queries and keys, on the device."""
    return [upload(x, q.device) for x in (call.q_starts, call.k_starts)]


def cudnn(call: VarlenCall, q: Tensor, k: Tensor, v: Tensor, options: Options) -> Partial:
    if call.segments == 1:
        return _cudnn_dense(call, q, k, v, options)
    sizes = *starts(call, q), call.q_longest, call.k_longest
    scale = options.scale
    out, lse, *rest = compat.cudnn_varlen(
        q, k, v, None, *sizes, True, 0.0, call.causal, False, scale=scale
    )
    state = rest[4:6]

    def backward(rows: list[Tensor], k: Tensor, v: Tensor) -> Sequence[Tensor]:
        q, out, lse, grad = rows
        grad, q, out = _for_cudnn(grad, q, out)
        inputs = grad, q, k, v, out, dense(lse.t())
        return [
            *compat.cudnn_varlen_backward(
                *inputs, *state, None, *sizes, 0.0, call.causal, scale=scale
            )
        ]

    return Partial(out, lse.t(), backward)


def _cudnn_dense(call: VarlenCall, q: Tensor, k: Tensor, v: Tensor, options: Options) -> Partial:
    flags = options.dropout, call.causal
    scale = options.scale
    out, lse, *rest = compat.cudnn_attention(
        *map(_as_batch, (q, k, v)), None, True, *flags, False, scale=scale
    )
    sizes = rest[:4]
    state = rest[4:6]
    lse_shape = lse.shape  # which has a fourth axis in some versions

    def backward(rows: list[Tensor], k: Tensor, v: Tensor) -> Sequence[Tensor]:
        q, out, lse, grad = rows
        grad, q, out = _for_cudnn(grad, q, out)
        inputs = map(_as_batch, (grad, q, k, v, out))
        lse = dense(lse.t()).view(lse_shape)
        grads = compat.cudnn_attention_backward(
            *inputs, lse, *state, None, *sizes, *flags, scale=scale
        )
        return [*map(_as_rows, grads)]

    return Partial(_as_rows(out), lse.view(q.shape[1], len(q)).t(), backward)


def flash(call: VarlenCall, q: Tensor, k: Tensor, v: Tensor, options: Options) -> Partial:
    # For a longest segment of one query, it would take the path for decoding and drop the mask.
    longest = max(call.q_longest, 2), call.k_longest
    sizes = *starts(call, q), *longest, options.dropout, call.causal
    keywords = {
        "scale": options.scale,
        "window_size_left": -1 if call.window is None else call.window - 1,
        "window_size_right": 0 if call.causal else -1,
    }
    out, lse, *rest = compat.flash_varlen(q, k, v, *sizes, False, **keywords)
    state = rest[:2]

    def backward(rows: list[Tensor], k: Tensor, v: Tensor) -> Sequence[Tensor]:
        q, out, lse, grad = rows
        inputs = grad, q, k, v, out, dense(lse.t())
        return [*compat.flash_varlen_backward(*inputs, *sizes, *state, **keywords)]

    return Partial(out, lse.t(), backward)


def _places(starts: Tensor, rows: int) -> tuple[Tensor, Tensor]:
    """The segment of each row, and its place there."""
    row = torch.arange(rows, device=starts.device, dtype=starts.dtype)
    segment = torch.searchsorted(starts, row, right=True) - 1
    return segment, (row - starts[segment]).long()


def _groups(x: Tensor, k: Tensor) -> tuple[Tensor, ...]:
    """The memory-efficient kernel takes one query head for each K/V head at a time."""
    return torch.unflatten(x, 1, (k.shape[1], -1)).unbind(2)


def efficient(call: VarlenCall, q: Tensor, k: Tensor, v: Tensor, options: Options) -> Partial:
    """With dropout, each segment is a dense call.

    The kernel finds a head's random numbers from the longest segment's number of keys. With packed
    segments, its forward pass takes 0 for that, and so drops other weights than its backward pass.
    """
    dropout = options.dropout
    if dropout and call.segments > 1:
        return _efficient_by_segments(call, q, k, v, options)
    q_starts, k_starts = starts(call, q)
    bounds = (None, None) if dropout else (q_starts, k_starts)
    sizes = *bounds, call.q_longest, call.k_longest
    mask = _BOTTOM_RIGHT * call.causal
    keywords: dict[str, Any] = {"scale": options.scale, "window_size": call.window}
    parts = [
        compat.efficient_varlen(
            x[None], k[None], v[None], None, *sizes, dropout, mask, True, **keywords
        )
        for x in _groups(q, k)
    ]
    states = [part[2:4] for part in parts]

    def backward(rows: list[Tensor], k: Tensor, v: Tensor) -> Sequence[Tensor]:
        segment, place = _places(q_starts, len(rows[0]))
        shape = call.segments, k.shape[1], call.q_longest + -call.q_longest % 32
        dq = []
        dk, dv = (torch.zeros_like(x, dtype=torch.float32) for x in (k, v))
        for state, q, out, lse, grad in zip(states, *(_groups(x, k) for x in rows), strict=True):
            padded = lse.new_full(shape, math.inf)  # as the forward kernel leaves it
            padded[segment, :, place] = lse
            q, out, grad = (dense(x)[None] for x in (q, out, grad))
            inputs = grad, q, k[None], v[None], None, out
            grads = compat.efficient_varlen_backward(
                *inputs, *sizes, padded, dropout, *state, mask, False, **keywords
            )
            dq.append(grads[0][0])
            dk += grads[1][0]
            dv += grads[2][0]
        return torch.stack(dq, 2).flatten(1, 2), dk, dv

    segment, place = _places(q_starts, len(q))
    out = torch.stack([part[0][0] for part in parts], 2).flatten(1, 2)
    lse = torch.stack([part[1][segment, :, place] for part in parts], 2).flatten(1)
    return Partial(out, lse, backward)


def _efficient_by_segments(
    call: VarlenCall, q: Tensor, k: Tensor, v: Tensor, options: Options
) -> Partial:
    q_counts = call.q_starts.diff().tolist()
    k_counts = call.k_starts.diff().tolist()
    operands = zip(q.split(q_counts), k.split(k_counts), v.split(k_counts), strict=True)
    parts = [
        efficient(_one_segment(call, len(q), len(k)), q, k, v, options) for q, k, v in operands
    ]
    backwards = [part.backward for part in parts]

    def backward(rows: list[Tensor], k: Tensor, v: Tensor) -> Sequence[Tensor]:
        segment_rows = zip(*(x.split(q_counts) for x in rows), strict=True)
        segments = zip(backwards, segment_rows, k.split(k_counts), v.split(k_counts), strict=True)
        grads = [run([*rows], k, v) for run, rows, k, v in segments]
        return [torch.cat(each) for each in zip(*grads, strict=True)]

    out = torch.cat([part.out for part in parts])
    return Partial(out, torch.cat([part.lse for part in parts]), backward)


def _one_segment(call: VarlenCall, queries: int, keys: int) -> VarlenCall:
    """Returns a call with the mask of `call`, on so many queries and keys."""
    q_starts, k_starts = torch.tensor([[0, queries], [0, keys]], dtype=torch.int32, device="cpu")
    return VarlenCall(None, None, q_starts, k_starts, queries, keys, call.causal, call.window)
