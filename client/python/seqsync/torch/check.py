"""Compares attention, a model and fused kernels across ranks with one process.

    export PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True
    torchrun --nproc-per-node 8 -m seqsync.torch.check [--bench]

Starts two ranks unless a launcher has started it. Prints the largest relative error of the output
and the gradients against float64. Exits with 1 if one is above twice the error of one process, and
also above 1e-5 and the epsilon of the dtype, or of TF32 if that is on. On the device transport,
each line ends with the attention kernels that rank 0 has run.

Each kernel of an installed library, such as FlashAttention or Liger, is compared with itself in one
process. It fails above 1e-4, or 4 times the dtype's epsilon in half precision. A kernel that
gathers, or that cannot run even in one process, is reported but does not fail.
"""

from __future__ import annotations

import argparse
import copy
import dataclasses
import fnmatch
import functools
import math
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from seqsync.torch import Context, Mask, _timing, parallelize, rank, world_size
from seqsync.torch._core import streams
from seqsync.torch._kernels import fused, names
from seqsync.torch._kernels.options import Options
from seqsync.torch._models.verification.comparison import has_tf32_products
from seqsync.torch._samples import all_samples
from seqsync.torch._samples.report import check_kernels

HEADS = 4
KV_HEADS = 2
HEAD_DIM = 20
DROPOUT = 0.25
SOFTCAP = 2.0
SLOPES = torch.linspace(0, 0.1, HEADS)
SINKS = torch.linspace(-1, 3, HEADS)
LEAST_LIMIT = 1e-5  # of an error, since long sums in float32 depend on their order


@dataclasses.dataclass(frozen=True)
class Case:
    name: str
    mask: Mask
    sees: Callable[[Tensor, Tensor], Tensor]  # of query and key positions
    lengths: tuple[int, ...] = (600, 1, 90)
    context_lengths: tuple[int, ...] | None = None
    options: bool = False  # dropout, soft-capping, ALiBi and sinks, on one sequence
    seed: int = 0  # of the dropout mask, which seqsync draws from the device's random stream


CASES = [
    Case("full", Mask.full(), lambda q, k: k >= 0),
    Case("causal", Mask.causal(), lambda q, k: k <= q),
    Case("window", Mask.window(200, 7), lambda q, k: (q - 200 <= k) & (k <= q + 7)),
    Case("left window", Mask.window(70), lambda q, k: (q - 70 <= k) & (k <= q), (300, 9)),
    Case(
        "prompt",
        Mask.shared_prompt(100, [50, 70]),
        lambda q, k: (k <= q) & ((k < 100) | ((k < 150) == (q < 150))),
        (220,),
    ),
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
    options = Options(HEAD_DIM**-0.5, DROPOUT, case.seed, SOFTCAP, SLOPES)
    index = torch.arange(len(q), device=q.device)
    logits = options.logits(torch.einsum("qhd,khd->hqk", q, k), index, index)[0]
    logits = logits.masked_fill(~case.sees(index[:, None], index), -math.inf)
    weights = torch.cat([logits, SINKS.to(q)[:, None, None].expand(-1, len(q), 1)], 2).softmax(2)
    kept = weights[..., :-1] * options.keep(HEADS, index, index)
    return torch.einsum("hqk,khd->qhd", kept.to(v), v)


def _whole(case: Case, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    """PyTorch's attention in this process, sequence by sequence."""
    keys = case.context_lengths or case.lengths
    results = []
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


def _keeping_random_state(device: torch.device) -> AbstractContextManager[object]:
    return torch.random.fork_rng(devices=[device] if device.type == "cuda" else [])


def _run(attention: Callable[..., Tensor], inputs: list[Tensor]) -> list[Tensor]:
    """The output and the gradients, from q, k, v and the output's gradient."""
    leaves = [x.detach().requires_grad_() for x in inputs[:3]]
    with _keeping_random_state(inputs[0].device):  # every run draws the same dropout mask
        out = attention(*leaves)
    gradients = torch.autograd.grad((out * inputs[3]).sum(), leaves)
    return [x.detach().cpu().double() for x in (out, *gradients)]


def _error(results: list[Tensor], exact: list[Tensor]) -> float:
    errors = [(x - y).norm() / y.norm() for x, y in zip(results, exact, strict=True)]
    return float(torch.stack(errors).max())


class _Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(50, 48)
        self.layers = torch.nn.ModuleList(
            torch.nn.TransformerEncoderLayer(48, 6, 64, 0, "gelu", batch_first=True)
            for _ in range(2)
        )
        self.head = torch.nn.Linear(48, 50)

    def forward(self, ids: Tensor) -> Tensor:
        x = self.embedding(ids)
        for layer in self.layers:
            x = layer(x)
        return torch.nn.functional.cross_entropy(self.head(x).flatten(0, 1), ids.flatten())


def _model_errors(device: torch.device, transport: str) -> list[float]:
    """Of `parallelize` and of one process, in the loss and the averaged gradients."""
    torch.manual_seed(0)
    model = _Model()
    ids = torch.randint(50, (3, 200))

    def run(own: _Model, steps: int) -> list[Tensor]:
        for _ in range(steps):
            own.zero_grad()
            (loss := own(ids.to(own.head.weight.device))).backward()
        grads = torch.cat([p.grad.flatten() for p in own.parameters() if p.grad is not None])
        return [x.detach().cpu().double() for x in (loss, grads)]

    exact = run(copy.deepcopy(model).double(), 1)
    own = run(copy.deepcopy(model).to(device), 1)
    split = run(parallelize(model.to(device), transport=transport), 2)
    return [_error(split, exact), _error(own, exact)]


def _kernels(context: Context) -> str:
    """Returns the attention kernels of the latest step, if it took the device transport."""
    step = context.runtime.latest_step
    return ", ".join(name for name, _ in step.state.kernels) if step else ""


def _kernel_choices(context: Context, q: Tensor) -> Iterator[AbstractContextManager[object]]:
    """Yields the settings of a case's runs. Training takes cuDNN only where its plans pay, which
    for these small cases they do not. So a second run asks for it."""
    yield nullcontext()
    if not q.is_cuda or _kernels(context) in ("", names.CUDNN):
        return
    if fused.sdpa_choice(q, q, q, dropout=0, causal=False) == names.CUDNN:
        yield sdpa_kernel(SDPBackend.CUDNN_ATTENTION)


def _takes_tf32(dtype: torch.dtype, device: torch.device) -> bool:
    if dtype != torch.float32 or device.type != "cuda":
        return False
    return has_tf32_products() and torch.cuda.get_device_capability(device) >= (8, 0)


def _error_of_one_process(case: Case, inputs: list[Tensor], exact: list[Tensor]) -> float:
    """Returns the largest error of the ways in which PyTorch may compute the attention."""
    whole = functools.partial(_whole, case)
    # Fused kernels differentiate from a rounded output. The device may not choose one.
    results = [_run(whole, inputs), _run(whole, [x.cpu() for x in inputs])]
    if _takes_tf32(inputs[0].dtype, inputs[0].device):
        with sdpa_kernel(SDPBackend.MATH):  # only plain products round to it
            results.append(_run(whole, inputs))
    return max(_error(each, exact) for each in results)


def _limit(own: float, dtype: torch.dtype, device: torch.device) -> float:
    """Returns the largest error that counts as rounding, if one process has the error `own`."""
    precision = torch.float16 if _takes_tf32(dtype, device) else dtype  # both keep 10 bits
    return max(2 * own, torch.finfo(precision).eps, LEAST_LIMIT)


def _report(
    name: str,
    dtype: torch.dtype,
    device: torch.device,
    split: str,
    error: float,
    own: float,
    kernels: str = "",
) -> bool:
    right = error <= _limit(own, dtype, device)
    if rank() == 0 or not right:
        verdict = "ok" if right else f"FAILED on rank {rank()}"
        line = f"{name:12}{dtype!s:16}{split:7}{error:<10.1e}{own:<13.1e}{verdict}  {kernels}"
        print(line.rstrip(), flush=True)
    return right


def check(device: torch.device, transport: str = "auto") -> bool:
    """Runs all cases on all ranks. Returns whether they pass."""
    dtypes = [torch.float32, torch.bfloat16, torch.float16]
    if device.type == "cuda" and torch.cuda.get_device_capability(device) < (8, 0):
        dtypes.remove(torch.bfloat16)
    on_device = transport == "device" or (transport == "auto" and device.type == "cuda")
    contexts = [
        Context(torch.nn.Module(), placement="zigzag", split=split, transport=transport)
        for split in (("keys", "heads") if on_device else ("auto",))
    ]
    generator = torch.Generator().manual_seed(0)
    passed = True
    if rank() == 0:
        print(f"{world_size()} ranks on {device.type}, relative error against float64")
        print(f"{'mask':12}{'dtype':16}{'split':7}{'seqsync':10}one process")
    with _keeping_random_state(device):
        seed = streams.draw_seed(device)
    for case in (dataclasses.replace(x, seed=seed) for x in CASES):
        queries = sum(case.lengths), HEADS, HEAD_DIM
        keys = sum(case.context_lengths or case.lengths), KV_HEADS, HEAD_DIM
        inputs = [torch.randn(size, generator=generator) for size in (queries, keys, keys, queries)]
        inputs = [x.bfloat16().half() for x in inputs]  # exact in every dtype
        exact = _run(functools.partial(_whole, case), [x.double() for x in inputs])
        for dtype in dtypes:
            converted = [x.to(device, dtype) for x in inputs]
            own = _error_of_one_process(case, converted, exact)
            for context in contexts:
                attention = functools.partial(_split, context, case)
                for choice in _kernel_choices(context, converted[0]):
                    with choice:
                        error = _error(_run(attention, converted), exact)
                    kernels = _kernels(context)
                    passed &= _report(case.name, dtype, device, context.split, error, own, kernels)
    for context in contexts:
        context.close()
    error, own = _model_errors(device, transport)
    return _report("model", torch.float32, device, "auto", error, own) and passed


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m seqsync.torch.check",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--device",
        default="cuda" if torch.cuda.is_available() else "cpu",
        help="cpu, cuda (a GPU per rank; the default if there is one) or cuda:N",
    )
    parser.add_argument("--transport", choices=("auto", "device", "daemon"), default="auto")
    parser.add_argument(
        "--bench", action="store_true", help="then time a layer beside a plain Ulysses and a ring"
    )
    parser.add_argument("--tokens", type=int, help="of that layer (65,536 on GPUs, else 2,048)")
    parser.add_argument(
        "--kernels",
        default="*",
        metavar="PATTERN",
        help="the fused kernels to check, such as 'liger*', or none (default: all)",
    )
    args = parser.parse_args()
    samples = {name: x for name, x in all_samples().items() if fnmatch.fnmatch(name, args.kernels)}
    if not samples and args.kernels != "none":
        parser.error(f"--kernels {args.kernels} matches none of {', '.join(all_samples())}")
    try:
        device = torch.device(args.device)
        if args.device == "cuda":
            local = int(os.environ.get("LOCAL_RANK", os.environ.get("SEQSYNC_RANK", "0")))
            device = torch.device("cuda", local % max(1, torch.cuda.device_count()))
        if device.type == "cuda":
            torch.cuda.set_device(device)
        torch.empty(0, device=device)
    except (AssertionError, AttributeError, RuntimeError) as error:
        parser.error(f"cannot use device {args.device}: {error}")
    if not {"RANK", "SEQSYNC_RANK"} & os.environ.keys():
        # torchrun's store would listen on all interfaces.
        launcher = ["-m", "seqsync.run", "--standalone", "--nproc-per-node", "2"]
        command = [*launcher, "-m", "seqsync.torch.check", *sys.argv[1:]]
        os.execv(sys.executable, [sys.executable, *command])
    if args.bench and not {"RANK", "MASTER_ADDR"} <= os.environ.keys():
        parser.error("--bench needs a process group; launch it with torchrun")
    passed = check(device, args.transport)
    if args.bench:
        tokens = args.tokens or (1 << 16 if device.type == "cuda" else 1 << 11)
        passed &= _timing.compare(device, tokens, args.transport)
    if samples:  # last, because a kernel that crashes can leave the GPU unusable
        passed &= check_kernels(samples, device, args.transport)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
