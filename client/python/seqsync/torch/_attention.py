"""Autograd functions over the C library's attention and halo exchange."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from seqsync import _c
from seqsync._session import Session
from seqsync.errors import Error
from seqsync.torch import _staged
from seqsync.torch._job import Exchange, Layer
from seqsync.torch._memory import on_host


@contextlib.contextmanager
def _kernel(layer: Layer, scale: float) -> Iterator[ctypes.c_void_p]:
    shape = _c.AttentionShape(
        ctypes.sizeof(_c.AttentionShape), layer.heads, layer.kv_heads, layer.dim, scale
    )
    handle = ctypes.c_void_p()
    if _c.function("attention_new")(ctypes.byref(shape), ctypes.byref(handle)) < 0:
        raise Error(
            f"cannot set up attention with head dimension {layer.dim} and scale {scale}; "
            "the head dimension must be 1 to 1024 and the scale finite"
        )
    try:
        yield handle
    finally:
        _c.function("attention_free")(handle)


def _where(exchange: Exchange) -> tuple[Session, ctypes.c_void_p, int, _c.ExchangeShape]:
    return exchange.job.session, exchange.job.step, exchange.index, exchange.shape


def publish(exchange: Exchange, k: Tensor, v: Tensor) -> None:
    with exchange.job.session.lock:
        for buffer, values in zip(exchange.buffers(len(k)), (k, v), strict=True):
            buffer.copy_(values.detach())
        exchange.call("kv_publish")


def holds(exchange: Exchange, k: Tensor, v: Tensor) -> bool:
    """Whether this rank published exactly these bits."""
    with exchange.job.session.lock:
        return all(
            torch.equal(b[rows].view(torch.int32), on_host(x[rows], b.dtype).view(torch.int32))
            for rows in (slice(1), slice(None))
            for b, x in zip(exchange.buffers(len(k)), (k, v), strict=True)
        )


class Attention(torch.autograd.Function):
    """Attention over K and V that are already published. `claim` precedes the backward pass."""

    @staticmethod
    def forward(
        ctx: Any,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        exchange: Exchange,
        scale: float,
        claim: Callable[[Exchange], None],
    ) -> Tensor:
        layer, job = exchange.layer, exchange.job
        if layer.staged:
            out, lse = _staged.forward(*_where(exchange), q, scale)
        else:
            host = on_host(q, torch.float32)
            out, lse = torch.empty_like(host), host.new_empty(q.shape[:2])
            with _kernel(layer, scale) as kernel:
                job.session.call(
                    "attention_forward",
                    *(kernel, job.step, exchange.index),
                    *(host.data_ptr(), layer.heads * layer.dim, out.data_ptr(), lse.data_ptr()),
                )
        ctx.save_for_backward(q, out, lse)
        ctx.call = exchange, scale, claim, k.shape
        return out

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        exchange, scale, claim, kv_shape = ctx.call
        q, out, lse = ctx.saved_tensors
        claim(exchange)
        layer, job = exchange.layer, exchange.job
        if layer.staged:
            dq, dk, dv = _staged.backward(*_where(exchange), q, out, lse, grad, scale)
        else:
            q, out, grad, lse = (on_host(x, torch.float32) for x in (q, out, grad, lse))
            dq, dk, dv = torch.empty_like(q), q.new_empty(kv_shape), q.new_empty(kv_shape)
            with _kernel(layer, scale) as kernel:
                job.session.call(
                    "attention_backward",
                    *(kernel, job.step, exchange.index),
                    *(x.data_ptr() for x in (q, out, grad)),
                    layer.heads * layer.dim,
                    *(x.data_ptr() for x in (lse, dq, dk, dv)),
                )
        return dq, dk, dv, None, None, None


class Halo(torch.autograd.Function):
    """Each token range of this rank, with its neighbouring rows before and after it."""

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, exchange: Exchange, claim: Callable[[Exchange], None]
    ) -> Tensor:
        host, rows = on_host(x, torch.float32), ctypes.c_int64()
        exchange.call("halo_rows", ctypes.byref(rows))
        padded = host.new_empty(rows.value, x.shape[1])
        exchange.call("halo_publish", host.data_ptr())
        exchange.call("halo_wait", padded.data_ptr())
        ctx.call = exchange, claim, x.shape
        return padded.to(x)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None, None]:
        exchange, claim, shape = ctx.call
        claim(exchange)
        padded = on_host(grad, torch.float32)
        rows = padded.new_empty(shape)
        exchange.call("halo_return", padded.data_ptr(), rows.data_ptr())
        exchange.call("halo_return_wait", rows.data_ptr())
        return rows.to(grad), None, None
