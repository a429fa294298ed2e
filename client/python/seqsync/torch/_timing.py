"""Times one layer of full attention under seqsync, a plain Ulysses and a plain ring."""

from __future__ import annotations

import contextlib
import math
import os
import statistics
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import functional as F

from seqsync import _nccl, _session
from seqsync._launching import progress, rendezvous
from seqsync.torch._core.context import Context
from seqsync.torch._kernels import tiled, varlen
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan.segments import VarlenCall
from seqsync.torch._transport.group import linear_map

_ROUNDS = 5


def _transposed(x: Tensor) -> Tensor:
    """Sends `x[r]` to rank r."""
    dist.all_to_all_single(result := x.new_empty(x.shape), x.contiguous())
    return result


def ulysses(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    """Of equal shards [tokens, heads, head_dim]. The ranks must divide the heads of `q`."""
    size = dist.get_world_size()

    def by_heads(x: Tensor) -> Tensor:
        x = x.repeat_interleave(size // math.gcd(size, x.shape[1]), 1) if x.shape[1] % size else x
        x = linear_map(torch.unflatten(x, 1, (size, -1)).transpose(0, 1), _transposed, _transposed)
        return x.flatten(0, 1).transpose(0, 1)[None]

    q, k, v = map(by_heads, (q, k, v))
    k, v = (x.repeat_interleave(q.shape[1] // x.shape[1], 1) for x in (k, v))
    out = torch.unflatten(F.scaled_dot_product_attention(q, k, v)[0].transpose(0, 1), 0, (size, -1))
    return linear_map(out, _transposed, _transposed).transpose(0, 1).flatten(1, 2)


def _pass_on(x: Tensor) -> Callable[[], Tensor]:
    """Starts to send `x` to the next rank. The result waits for that of the previous one."""
    rank = dist.get_rank()
    size = dist.get_world_size()
    result = torch.empty_like(x)
    receive = [0] * size
    receive[(rank - 1) % size] = len(x)
    send = [0] * size
    send[(rank + 1) % size] = len(x)
    work: Any = dist.all_to_all_single(result, x, receive, send, async_op=True)

    def wait() -> Tensor:
        work.wait()
        return result

    return wait


class Ring(torch.autograd.Function):
    """Equal shards of K/V go round the ranks, and in the backward pass their gradients follow."""

    @staticmethod
    def forward(ctx: Any, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        ends = torch.tensor([0, len(q)], dtype=torch.int32, device="cpu")
        call = VarlenCall(None, None, ends, ends, len(q), len(q), False, None)
        options = Options(q.shape[2] ** -0.5)
        kernel = varlen.choose(call, q, k, v, options)
        own = kv = torch.cat([k, v], 1)
        out, lse = tiled.nothing_seen(q)
        for left in reversed(range(dist.get_world_size())):
            following = _pass_on(kv) if left else None
            k, v = kv.chunk(2, 1)
            part, part_lse, ctx.kernel_backward = kernel.run(call, q, k, v, options)
            tiled.merge(out, lse, part, part_lse)
            kv = following() if following else kv
        ctx.save_for_backward(own, q, out := out.to(q.dtype), lse)
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, ...]:
        kv, q, *rest = ctx.saved_tensors
        rows = [q, *rest, grads[0].contiguous()]
        dq = torch.zeros_like(q, dtype=torch.float32)
        earlier: Callable[[], Any] = int
        for left in reversed(range(dist.get_world_size())):
            following = _pass_on(kv) if left else None
            k, v = kv.chunk(2, 1)
            part, *dkv = ctx.kernel_backward(rows, k, v)
            dq += part
            earlier = _pass_on(torch.cat(dkv, 1).float() + earlier())
            kv = following() if following else kv
        return dq, *earlier().chunk(2, 1)


def _init_process_group(device: torch.device) -> None:
    """On one host, the group listens only on loopback, and seqsync-run's folder has its store."""
    rank, size = _session.launched_ranks()
    place = "env://"
    is_local = rendezvous.is_on_one_host(size)
    if is_local:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
        if folder := os.environ.get(progress.VARIABLE):
            place = f"file://{folder}/store"
    backend = "nccl" if device.type == "cuda" else "gloo"
    with _nccl.on_loopback() if is_local else contextlib.nullcontext():
        dist.init_process_group(backend, place, rank=rank, world_size=size)
        dist.all_reduce(torch.zeros(1, device=device))  # which opens the communicator


def compare(device: torch.device, tokens: int, transport: str) -> bool:
    """Prints the times on rank 0, and returns whether all contenders agree. Collective."""
    _init_process_group(device)
    rank = dist.get_rank()
    size = dist.get_world_size()
    is_half = device.type == "cuda" and torch.cuda.get_device_capability(device) >= (8, 0)
    dtype = torch.bfloat16 if is_half else torch.float32
    heads = math.lcm(8, size)
    shape = (max(1, tokens // size), heads, 128)
    seed = torch.Generator().manual_seed(rank)
    *inputs, weights = (torch.randn(shape, generator=seed).to(device, dtype) for _ in range(4))
    context = Context(torch.nn.Module(), placement="contiguous", transport=transport)

    def loss(out: Tensor) -> Tensor:
        return (out * weights).sum(dtype=torch.float32)

    def ours(*x: Tensor) -> Tensor:
        with context.step(shape[0] * size) as step:
            return step.sum(loss(step.attention(*x))) / size

    contenders: dict[str, Callable[..., Tensor]] = {
        "seqsync": ours,
        "Ulysses": lambda *x: loss(ulysses(*x)),
        "ring": lambda *x: loss(Ring.apply(*x)),
    }
    times: dict[str, list[float]] = {name: [] for name in contenders}
    gradients = {}
    for _ in range(1 + _ROUNDS):
        for name, run in contenders.items():
            leaves = [x.detach().requires_grad_() for x in inputs]
            dist.all_reduce(ready := weights.new_zeros(1))
            ready.item()
            start = time.perf_counter()
            gradients[name] = torch.cat(torch.autograd.grad(run(*leaves), leaves))
            dist.all_reduce(ready)
            ready.item()
            times[name].append(time.perf_counter() - start)
    if rank == 0:
        print(
            f"one layer of full attention, forward and backward: {shape[0] * size} tokens, {heads} "
            f"heads of 128, {dtype}; median of {_ROUNDS} interleaved rounds"
        )
    exact = gradients["Ulysses"].float()
    passed = True
    for name, seconds in times.items():
        error = float((gradients[name] - exact).norm() / exact.norm())
        passed &= (right := error < (2e-2 if is_half else 1e-5))
        if rank == 0 or not right:
            verdict = "" if right else f"  FAILED: the gradients differ by {error:.1e}"
            print(f"{name:12}{1e3 * statistics.median(seconds[1:]):10.1f} ms{verdict}", flush=True)
    context.close()
    dist.destroy_process_group()
    return passed
