"""bf16 attention on one thread against torch's scaled_dot_product_attention and bf16 matmul.

    python tests/bench/bench_attention_bf16.py [--json] [--quick] [--library FILE]

Each round runs every contender once. Counted are 4 S^2 d flops forward and 10 S^2 d backward.
seqsync's time includes setting up its state and rounding its results to bf16. The speed targets
apply only to processors with bf16 instructions. Exits with 1 for a regression.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import functools
import json
import pathlib
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from ctypes import c_float, c_int32, c_int64, c_size_t, c_uint32, c_uint64, c_void_p
from typing import Any

import torch
from result_rows import TIME_SPREAD, Target, exit_status, verdict, verdict_text
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

TOP = pathlib.Path(__file__).resolve().parents[2]
SEQSYNC_BF16 = 4
MATMUL_SIDE = 2048
ERROR_TOKENS = 2048
# The speedups over PyTorch: the goal of each pass, and the figures reached by head dimension.
SPEEDUPS = {"forward": (1.25, {64: 2.15, 128: 2.16}), "backward": (1.1, {64: 1.76, 128: 1.67})}
Row = dict[str, Any]


class Shape(ctypes.Structure):
    _fields_ = (
        ("size", c_size_t),
        *((name, c_int32) for name in ("heads", "heads_kv", "head_dim")),
        ("scale", c_float),
        ("value_dim", c_int32),
        ("dtype", c_uint32),
        ("threads", c_int32),
        ("softcap", c_float),
        ("alibi_slopes", c_void_p),
    )


class Tile(ctypes.Structure):
    _fields_ = (
        *((name, c_int64) for name in ("q_first", "k_first", "q_count", "k_count")),
        *((name, c_int64) for name in ("q_row", "k_row", "return_row", "band_low", "band_high")),
        ("source", c_uint32),
        ("reserved", c_uint32),
    )


class Operands(ctypes.Structure):
    _fields_ = (
        ("size", c_size_t),
        *((name, c_void_p) for name in ("q", "k", "v", "d_o", "o", "lse", "delta")),
        *((name, c_void_p) for name in ("dq", "dk", "dv")),
        *((name, c_int64) for name in ("q_stride", "k_stride", "v_stride", "o_stride")),
        ("seed", c_uint64),
        ("dropout", c_float),
        ("single_head", c_int32),
    )


class Seqsync:
    """One head of full attention through the calls on tiles."""

    def __init__(self, library: ctypes.CDLL, inputs: list[Tensor]) -> None:
        self.library = library
        self.q, self.k, self.v, self.d_o = inputs
        self.o = self.lse = torch.empty(0)

    def check(self, status: int) -> None:
        if status < 0:
            raise RuntimeError(self.library.seqsync_attention_error().decode())

    @contextlib.contextmanager
    def state(self) -> Iterator[c_void_p]:
        shape = Shape(ctypes.sizeof(Shape), 1, 1, self.q.shape[1], dtype=SEQSYNC_BF16, threads=1)
        handle = c_void_p()
        self.check(self.library.seqsync_attention_new(ctypes.byref(shape), ctypes.byref(handle)))
        try:
            yield handle
        finally:
            self.library.seqsync_attention_free(handle)

    def run(self, function: Callable[..., int], **tensors: Tensor) -> None:
        tensors.update(q=self.q, k=self.k, v=self.v, lse=self.lse)
        pointers = {name: tensor.data_ptr() for name, tensor in tensors.items()}
        operands = Operands(ctypes.sizeof(Operands), **pointers)
        tokens = len(self.q)
        tile = Tile(q_count=tokens, k_count=tokens, band_low=-tokens, band_high=tokens)
        with self.state() as handle:
            self.check(function(handle, ctypes.byref(tile), ctypes.byref(operands)))

    def forward(self) -> Tensor:
        o = torch.zeros(self.q.shape)
        self.lse = torch.full((len(o),), -torch.inf)
        self.run(self.library.seqsync_attention_forward_operands, o=o)
        self.o = o.bfloat16()
        return self.o

    def backward(self) -> list[Tensor]:
        delta = (self.o.float() * self.d_o.float()).sum(1)
        dq, dk, dv = (torch.zeros(self.q.shape) for _ in range(3))
        function = self.library.seqsync_attention_backward_operands
        self.run(function, d_o=self.d_o, delta=delta, dq=dq, dk=dk, dv=dv)
        return [dq.bfloat16(), dk.bfloat16(), dv.bfloat16()]


class Torch:
    """The same through scaled_dot_product_attention, in the dtype of the inputs."""

    def __init__(self, inputs: list[Tensor]) -> None:
        self.qkv = [tensor[None, None].clone().requires_grad_() for tensor in inputs[:3]]
        self.d_o = inputs[3][None, None]
        self.o = torch.empty(0)

    def forward(self) -> Tensor:
        self.o = scaled_dot_product_attention(self.qkv[0], self.qkv[1], self.qkv[2])
        return self.o.detach()[0, 0]

    def backward(self) -> list[Tensor]:
        return [gradient[0, 0] for gradient in torch.autograd.grad(self.o, self.qkv, self.d_o)]


def inputs_of(tokens: int, dim: int) -> list[Tensor]:
    return [torch.randn(tokens, dim).bfloat16() for _ in range(4)]


def gflops(flops: float, work: Callable[[], object]) -> float:
    start = time.process_time()
    work()
    return flops * 1e-9 / (time.process_time() - start)


def row(name: str, samples: list[float], unit: str, target: Target | float | None = None) -> Row:
    value = statistics.median(samples)
    spread = (max(samples) - min(samples)) / value
    result = dict(name=name, value=value, unit=unit, spread=spread)
    result |= verdict(value, target, is_minimum=unit != "error ratio")
    return result | {"ok": result["ok"] is not False}  # also without a target


def speed_rows(library: ctypes.CDLL, tokens: int, dim: int, rounds: int, native: bool) -> list[Row]:
    inputs = inputs_of(tokens, dim)
    ours, theirs = Seqsync(library, inputs), Torch(inputs)
    # Without bf16 instructions torch's matmul can be very slow.
    side = MATMUL_SIDE if native else MATMUL_SIDE // 4
    matrix = torch.randn(side, side).bfloat16()
    area = tokens * tokens * dim
    contenders: dict[str, tuple[int, Callable[[], object]]] = {
        "matmul": (2 * side**3, functools.partial(torch.mm, matrix, matrix)),
        "forward": (4 * area, ours.forward),
        "torch_forward": (4 * area, theirs.forward),
        "backward": (10 * area, ours.backward),
        "torch_backward": (10 * area, theirs.backward),
    }
    torch.mm(matrix, matrix)  # The first call generates its kernel.
    samples = [{name: gflops(*what) for name, what in contenders.items()} for _ in range(rounds)]
    prefix = f"bf16_d{dim}" if native else f"bf16_no_instructions_d{dim}"
    rows = [row(f"{prefix}_{name}", [s[name] for s in samples], "GFLOP/s") for name in contenders]
    for name, (goal, reached) in SPEEDUPS.items():
        target = Target(goal, reached[dim], TIME_SPREAD)
        speedups = [s[name] / s[f"torch_{name}"] for s in samples]
        fractions = [s[name] / s["matmul"] for s in samples]
        rows.append(
            row(f"{prefix}_{name}_of_torch", speedups, "speedup", target if native else None)
        )
        rows.append(row(f"{prefix}_{name}_of_matmul", fractions, "fraction"))
    return rows


def error_rows(library: ctypes.CDLL, dim: int) -> list[Row]:
    """Root-mean-square error against double precision, divided by torch's."""
    inputs = inputs_of(ERROR_TOKENS, dim)
    exact = Torch([tensor.double() for tensor in inputs])
    results = [
        [c.forward(), *c.backward()] for c in (Seqsync(library, inputs), Torch(inputs), exact)
    ]
    rows = []
    for name, ours, theirs, right in zip(("o", "dq", "dk", "dv"), *results, strict=True):
        ratio = float(torch.dist(ours.double(), right) / torch.dist(theirs.double(), right))
        rows.append(row(f"bf16_d{dim}_{name}_error_of_torch", [ratio], "error ratio", 1.25))
    return rows


def print_table(machine: dict[str, object], rows: list[Row]) -> None:
    for key, value in machine.items():
        print(f"{key:<18} {value}")
    print(f"\n{'name':<48} {'median':>9} {'unit':<12} {'spread':>7}")
    for r in rows:
        line = f"{r['name']:<48} {r['value']:9.4g} {r['unit']:<12} {r['spread']:7.1%}"
        print(f"{line} {verdict_text(r)}".rstrip())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--quick", action="store_true", help="2,048 tokens instead of 8,192")
    parser.add_argument("--rounds", type=int, default=5)
    default = TOP / "build/release/client/attention/libseqsync-attention.so"
    parser.add_argument("--library", default=str(default))
    options = parser.parse_args()

    library = ctypes.CDLL(options.library)
    library.seqsync_attention_error.restype = ctypes.c_char_p
    library.seqsync_attention_kernels.restype = ctypes.c_char_p
    library.seqsync_attention_init()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    cpuinfo = pathlib.Path("/proc/cpuinfo").read_text()
    native = not {"avx512_bf16", "bf16"}.isdisjoint(cpuinfo.split())
    models = [line.split(":")[1].strip() for line in cpuinfo.splitlines() if "model name" in line]
    tokens = 2048 if options.quick else 8192
    machine: dict[str, object] = {
        "cpu": models[0] if models else "unknown",
        "bf16_instructions": native,
        "kernels": library.seqsync_attention_kernels().decode(),
        "torch": str(torch.__version__),
        "tokens": tokens,
    }
    rows = []
    for dim in (64, 128):
        rows += speed_rows(library, tokens, dim, options.rounds, native) + error_rows(library, dim)
    if options.json:
        print(json.dumps({"machine": machine, "rows": rows}, indent=1))
    else:
        print_table(machine, rows)
    return exit_status(rows)


if __name__ == "__main__":
    sys.exit(main())
