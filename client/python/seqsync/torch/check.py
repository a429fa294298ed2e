"""Compares attention across ranks with one process: python -m seqsync.torch.check --device cuda

Starts two ranks unless a launcher has started it. Prints the largest relative error of the output
and of dq, dk and dv against float64. Exits with 1 if one is above 1e-5 in float32, or, in half
precision, above both the dtype's epsilon and twice the error of PyTorch's own attention.
"""

from __future__ import annotations

import argparse
import functools
import math
import os
import sys
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.torch import Context, Mask, rank, world_size
from seqsync.torch._kernels.options import Options

HEADS, KV_HEADS, HEAD_DIM = 4, 2, 20
DROPOUT, SOFTCAP = 0.25, 2.0
SLOPES, SINKS = torch.linspace(0, 0.1, HEADS), torch.linspace(-1, 3, HEADS)


class Case(NamedTuple):
    name: str
    mask: Mask
    sees: Callable[[Tensor, Tensor], Tensor]  # of query and key positions
    lengths: tuple[int, ...] = (600, 1, 90)
    context_lengths: tuple[int, ...] | None = None
    options: bool = False  # dropout, soft-capping, ALiBi and sinks, on one sequence


CASES = [
    Case("full", Mask.full(), lambda q, k: k >= 0),
    Case("causal", Mask.causal(), lambda q, k: k <= q),
    Case("window", Mask.window(200, 7), lambda q, k: (q - 200 <= k) & (k <= q + 7)),
    Case("blocks", Mask.blocks(64, 10), lambda q, k: (k - 10) // 64 <= (q - 10) // 64),
    Case("frames", Mask.frames(100), lambda q, k: k // 100 == q // 100),
    Case(
        "rectangles",
        Mask.rectangles([(5, 200, 100, 300)]),
        lambda q, k: (q >= 5) & (q < 200) & (k >= 100),
        (300,),
    ),
    Case("cross", Mask.full(), lambda q, k: k >= 0, context_lengths=(33, 5, 0)),
    Case("one token", Mask.full(), lambda q, k: k >= 0, (1,), (3,)),
    Case("two tokens", Mask.causal(), lambda q, k: k <= q, (2,)),
    Case("options", Mask.causal(), lambda q, k: k <= q, (150,), options=True),
]


def _with_options(case: Case, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    """Dense attention, since PyTorch's own lacks the options."""
    options = Options(HEAD_DIM**-0.5, DROPOUT, int(torch.randint(1 << 62, ())), SOFTCAP, SLOPES)
    index = torch.arange(len(q), device=q.device)
    logits = options.logits(torch.einsum("qhd,khd->hqk", q, k), index, index)[0]
    logits = logits.masked_fill(~case.sees(index[:, None], index), -math.inf)
    weights = torch.cat([logits, SINKS.to(q)[:, None, None].expand(-1, len(q), 1)], 2).softmax(2)
    kept = weights[..., :-1] * options.keep(HEADS, index, index)
    return torch.einsum("hqk,khd->qhd", kept.to(v), v)


def _whole(case: Case, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    """PyTorch's attention in this process, sequence by sequence."""
    keys, results = case.context_lengths or case.lengths, []
    k, v = (x.repeat_interleave(HEADS // KV_HEADS, 1) for x in (k, v))
    if case.options:
        return _with_options(case, q, k, v)
    for parts in zip(q.split(case.lengths), k.split(keys), v.split(keys), strict=True):
        rows, columns = torch.meshgrid(*(torch.arange(len(x)) for x in parts[:2]), indexing="ij")
        seen = case.sees(rows, columns).to(q.device)
        blind = ~seen.any(1, keepdim=True)
        a, b, c = (x.transpose(0, 1).unsqueeze(0) for x in parts)
        out = torch.nn.functional.scaled_dot_product_attention(a, b, c, seen | blind)
        results.append(out.masked_fill(blind, 0).squeeze(0).transpose(0, 1))
    return torch.cat(results)


def _split(context: Context, case: Case, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    with context.step(case.lengths, case.mask, context_lengths=case.context_lengths) as step:
        if case.context_lengths:
            return step.gather(
                step.cross_attention(step.shard(q), step.replicate(k), step.replicate(v))
            )
        attention: Callable[..., Tensor] = step.attention
        if case.options:
            attention = functools.partial(
                attention, dropout=DROPOUT, softcap=SOFTCAP, alibi_slopes=SLOPES, sinks=SINKS
            )
        return step.gather(attention(step.shard(q), step.shard(k), step.shard(v)))


def _run(attention: Callable[..., Tensor], inputs: list[Tensor]) -> list[Tensor]:
    """The output and the gradients, from q, k, v and the output's gradient."""
    leaves = [x.detach().requires_grad_() for x in inputs[:3]]
    with torch.random.fork_rng(devices=()):  # every run draws the same dropout mask
        out = attention(*leaves)
    gradients = torch.autograd.grad((out * inputs[3]).sum(), leaves)
    return [x.detach().cpu().double() for x in (out, *gradients)]


def _error(results: list[Tensor], exact: list[Tensor]) -> float:
    errors = [(x - y).norm() / y.norm() for x, y in zip(results, exact, strict=True)]
    return float(torch.stack(errors).max())


def check(device: torch.device) -> bool:
    """Runs all cases on all ranks. Returns whether they pass."""
    dtypes = [torch.float32, torch.bfloat16, torch.float16]
    if device.type == "cuda" and torch.cuda.get_device_capability(device) < (8, 0):
        dtypes.remove(torch.bfloat16)
    context = Context(torch.nn.Module(), placement="zigzag")
    generator, passed = torch.Generator().manual_seed(0), True
    if rank() == 0:
        print(f"{world_size()} ranks on {device.type}, relative error against float64")
        print(f"{'mask':12}{'dtype':16}{'seqsync':10}one process")
    for case in CASES:
        queries = sum(case.lengths), HEADS, HEAD_DIM
        keys = sum(case.context_lengths or case.lengths), KV_HEADS, HEAD_DIM
        inputs = [torch.randn(size, generator=generator) for size in (queries, keys, keys, queries)]
        inputs = [x.bfloat16().half() for x in inputs]  # exact in every dtype
        whole, split = functools.partial(_whole, case), functools.partial(_split, context, case)
        exact = _run(whole, [x.double() for x in inputs])
        for dtype in dtypes:
            converted = [x.to(device, dtype) for x in inputs]
            error, own = (_error(_run(f, converted), exact) for f in (split, whole))
            right = error <= (
                1e-5 if dtype == torch.float32 else max(2 * own, torch.finfo(dtype).eps)
            )
            passed &= right
            if rank() == 0:
                verdict = "ok" if right else "FAILED"
                print(f"{case.name:12}{dtype!s:16}{error:<10.1e}{own:<13.1e}{verdict}", flush=True)
    context.close()
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m seqsync.torch.check", description=__doc__)
    parser.add_argument("--device", required=True, help="cpu, cuda (a GPU per rank) or cuda:N")
    name = parser.parse_args().device
    try:
        device = torch.empty(0, device=name).device
    except (AssertionError, RuntimeError) as error:
        parser.error(f"cannot use device {name}: {error}")
    if not {"RANK", "SEQSYNC_RANK"} & os.environ.keys():
        launcher = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
        command = [*launcher, "-m", "seqsync.torch.check", "--device", name]
        os.execv(sys.executable, [sys.executable, *command])
    if name == "cuda":
        device = torch.device("cuda", rank() % torch.cuda.device_count())
    return 0 if check(device) else 1


if __name__ == "__main__":
    sys.exit(main())
