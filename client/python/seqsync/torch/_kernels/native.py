"""Attention in libseqsync-attention, which reads K and V in shared memory and has every split."""

from __future__ import annotations

import ctypes

import torch
from torch import Tensor

from seqsync import _c
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan import shapes
from seqsync.torch._transport.base import Exchange
from seqsync.torch._transport.host import HostExchange
from seqsync.torch._transport.memory import on_host

SPLITS = tuple(shapes.SPLITS)
STREAMS = True


def is_streamed(kv: Exchange) -> bool:
    assert isinstance(kv, HostExchange)
    return bool(kv.job.session.query("step_berths", kv.step, kv.index))


def forward(
    kv: Exchange, options: Options, q: Tensor, sinks: Tensor | None
) -> tuple[Tensor, Tensor]:
    q = on_host(q)
    sinks = None if sinks is None else on_host(sinks, torch.float32)
    out = q.new_empty(*q.shape[:2], kv.layer.value_dim)
    lse = q.new_empty(q.shape[:2], dtype=torch.float32)
    _run("attention_forward_call", kv, options, q=q, o=out, lse=lse, sinks=sinks)
    return out, lse


def backward(
    kv: Exchange, options: Options, rows: list[Tensor], sinks: Tensor | None
) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
    layer = kv.layer
    q, out, lse, grad = map(on_host, rows)
    dq = lse.new_empty(q.shape)
    dk, dv = (lse.new_empty(kv.rows, layer.kv_heads, dim) for dim in (layer.dim, layer.value_dim))
    sinks = None if sinks is None else on_host(sinks, torch.float32)
    d_sinks = None if sinks is None else torch.empty_like(sinks)
    inputs = {"q": q, "o": out, "lse": lse, "d_o": grad, "sinks": sinks}
    outputs = {"dq": dq, "dk": dk, "dv": dv, "d_sinks": d_sinks}
    _run("attention_backward_call", kv, options, **inputs, **outputs)
    return dq, dk, dv, d_sinks


def _run(name: str, kv: Exchange, options: Options, **tensors: Tensor | None) -> None:
    """One pass. `tensors` are fields of struct seqsync_attention_call."""
    assert isinstance(kv, HostExchange)
    layer = kv.layer
    slopes = options.alibi_slopes
    shape = _c.AttentionShape(
        *(ctypes.sizeof(_c.AttentionShape), layer.heads, layer.kv_heads, layer.dim, options.scale),
        *(layer.value_dim, shapes.SUMMABLE[layer.dtype], torch.get_num_threads(), options.softcap),
        None if slopes is None else slopes.data_ptr(),
    )
    addresses = {field: x.data_ptr() for field, x in tensors.items() if x is not None}
    call = _c.AttentionCall(
        ctypes.sizeof(_c.AttentionCall), seed=options.seed, dropout=options.dropout, **addresses
    )
    kernel = ctypes.c_void_p()
    kv.job.session.call("attention_new", ctypes.byref(shape), ctypes.byref(kernel))
    try:
        kv.job.session.call(name, kernel, kv.step, kv.index, ctypes.byref(call))
    finally:
        _c.function("attention_free")(kernel)
