"""Attention across the ranks as an autograd function.

Autograd keeps K and V, as it does for PyTorch's own attention. Each pass publishes them to shared
memory, where they stay only until the next call. `no_grad` and activation checkpointing therefore
free them without a word from the caller.
"""

from __future__ import annotations

import ctypes
import math
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from seqsync import _c
from seqsync.errors import Error, UnsupportedError
from seqsync.torch._kernels import tiled as _staged
from seqsync.torch._kernels.options import Options
from seqsync.torch._models.wrap import unrecorded
from seqsync.torch._transport.job import Layer, Published
from seqsync.torch._transport.memory import on_host

if TYPE_CHECKING:
    from seqsync.torch._core.step import Step


def _run(name: str, kv: Published, heads: int, options: Options, **tensors: Tensor | None) -> None:
    """One pass in the C library. `tensors` are fields of struct seqsync_attention_call."""
    layer, slopes, session = kv.layer, options.alibi_slopes, kv.job.session
    shape = _c.AttentionShape(
        *(ctypes.sizeof(_c.AttentionShape), heads, layer.shape.heads_kv, layer.shape.head_dim),
        *(options.scale, layer.value_dim, layer.dtype, torch.get_num_threads(), options.softcap),
        None if slopes is None else slopes.data_ptr(),
    )
    addresses = {field: x.data_ptr() for field, x in tensors.items() if x is not None}
    call = _c.AttentionCall(
        ctypes.sizeof(_c.AttentionCall), seed=options.seed, dropout=options.dropout, **addresses
    )
    kernel = ctypes.c_void_p()
    if _c.function("attention_new")(ctypes.byref(shape), ctypes.byref(kernel)) < 0:
        raise Error(f"cannot set up attention: {_c.function('attention_error')().decode()}")
    try:
        session.call(name, kernel, kv.job.step, kv.index, ctypes.byref(call))
    finally:
        _c.function("attention_free")(kernel)


def _forward(
    kv: Published, layer: Layer, options: Options, q: Tensor, sinks: Tensor | None
) -> tuple[Tensor, Tensor]:
    if layer.staged:
        out, lse = _staged.forward(kv.job.session, kv.job.step, kv.index, kv.layer, q, options)
        if sinks is not None:
            whole = torch.logaddexp(lse, sinks.to(lse))
            out, lse = out * (lse - whole).exp().nan_to_num(0).unsqueeze(2), whole
        return out.to(q.dtype), lse
    q, sinks = on_host(q), None if sinks is None else on_host(sinks, torch.float32)
    out = q.new_empty(*q.shape[:2], layer.value_dim)
    lse = q.new_empty(q.shape[:2], dtype=torch.float32)
    _run("attention_forward_call", kv, layer.heads, options, q=q, o=out, lse=lse, sinks=sinks)
    return out, lse


def _backward(
    kv: Published,
    layer: Layer,
    options: Options,
    rows: list[Tensor],
    keys: int,
    sinks: Tensor | None,
) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
    """The gradients of q, k, v and `sinks` in float32. `rows`: q, out, lse, out's gradient."""
    if layer.staged:
        q, out, lse, grad = rows
        where = kv.job.session, kv.job.step, kv.index, kv.layer
        dq, dk, dv = _staged.backward(*where, q, out, lse, grad, options)
        if sinks is None:
            return dq, dk, dv, None
        weights = (sinks.to(lse) - lse.masked_fill(lse == -math.inf, math.inf)).exp()
        return dq, dk, dv, -(weights * (out.float() * grad.float()).sum(2)).sum(0)
    q, out, lse, grad = map(on_host, rows)
    dq = lse.new_empty(q.shape)
    dk, dv = (lse.new_empty(keys, layer.kv_heads, dim) for dim in (layer.dim, layer.value_dim))
    sinks = None if sinks is None else on_host(sinks, torch.float32)
    d_sinks = None if sinks is None else torch.empty_like(sinks)
    inputs = {"q": q, "o": out, "lse": lse, "d_o": grad, "sinks": sinks}
    outputs = {"dq": dq, "dk": dk, "dv": dv, "d_sinks": d_sinks}
    _run("attention_backward_call", kv, layer.heads, options, **inputs, **outputs)
    return dq, dk, dv, d_sinks


class Attention(torch.autograd.Function):
    """Takes and returns shards of `step`.

    Each pass runs under whichever plan the step's batch has then. Its layout rarely differs from
    that of the step, and the rows are moved if it does.
    """

    @staticmethod
    @unrecorded
    def forward(
        ctx: Any,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        sinks: Tensor | None,
        step: Step,
        layer: Layer,
        options: Options,
    ) -> Tensor:
        job, own, call = step._resume(layer), step._layout, step._used[layer] - 1
        keys = [x if layer.cross else own.move(x, job.layout) for x in (k, v)]
        kv = job.publish(layer, call, *keys)
        results = _forward(kv, layer, options, own.move(q, job.layout), sinks)
        out, lse = (job.layout.move(x, own) for x in results)
        # As a saved tensor, the number is replaced by that of a checkpoint's recomputation.
        ctx.save_for_backward(q, k, v, sinks, out, lse, torch.tensor(kv.number, device="cpu"))
        ctx.call = step, layer, options, call
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        ctx.call[0]._check_backward()
        return *_Gradients.apply(ctx.call, *grads, *ctx.saved_tensors), None, None, None


class _Gradients(torch.autograd.Function):
    """The backward pass of `Attention`. With once_differentiable in its place, `autograd.grad`
    would take the second derivative for zero."""

    @staticmethod
    def forward(ctx: Any, of_call: Any, grad: Tensor, *saved: Tensor) -> tuple[Tensor | None, ...]:
        step, layer, options, call = of_call
        q, k, v, sinks, out, lse, number = saved
        job, own = step._resume(layer), step._layout
        kv = job.published
        if kv is None or kv.number != int(number):
            keys = [x if layer.cross else own.move(x, job.layout) for x in (k, v)]
            kv = job.publish(layer, call, *keys)
        rows = [own.move(x, job.layout) for x in (q, out, lse, grad)]
        held = len(k if layer.cross else rows[0])
        dq, dk, dv, d_sinks = _backward(kv, layer, options, rows, held, sinks)
        job.release()
        dk, dv = (x if layer.cross else job.layout.move(x, own) for x in (dk, dv))
        d_sinks = None if d_sinks is None else d_sinks.to(sinks)
        return job.layout.move(dq, own), dk, dv, d_sinks

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> None:
        raise UnsupportedError("attention has no second derivative; do not use create_graph=True")
