"""Compares a training step of a Llama with seqsync, DeepSpeed Ulysses and one process."""

import argparse
import contextlib
import importlib.metadata
import json
import math
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import warnings
from multiprocessing.connection import Connection, wait
from pathlib import Path

TESTS = Path(__file__).resolve().parents[2]
sys.path += [str(TESTS / "bench"), str(TESTS / "python")]

from model_sweep import report, timing  # noqa: E402
from torch_comparison import long_sequences  # noqa: E402

STEP_TOKENS, MEMORY_TOKENS = 8192, 16384
DEADLINE_SECONDS = 600
# Freed tensors go back to the system, so that resident memory is what is allocated.
EXACT_MEMORY = {"MALLOC_MMAP_THRESHOLD_": "65536", "MIMALLOC_PURGE_DELAY": "0"}


class Contender:
    """Worker processes that stay idle between the steps that they are asked for."""

    def __init__(self, stack, name, workers, threads=1, env=()):
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(address := os.path.join(folder, "driver"))
        listener.listen()
        listener.settimeout(DEADLINE_SECONDS)
        command = [sys.executable, Path(__file__).with_name("worker.py"), address, name, threads]
        if name != "one":
            torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
            command = [*torchrun, "--nproc-per-node", workers, *command[1:]]
        environment = {**os.environ, "OMP_NUM_THREADS": str(threads), "DS_ACCELERATOR": "cpu"}
        self.process = subprocess.Popen(
            list(map(str, command)), env=environment | dict(env), stdout=subprocess.DEVNULL
        )
        stack.callback(self.close)
        self.ranks = []
        while len(self.ranks) < workers:
            while not wait([listener], 1):
                if self.process.poll() is not None:
                    sys.exit(f"error: the workers of {name} ended before their first step")
            self.ranks.append(Connection(listener.accept()[0].detach()))
        self.pids = [rank.recv() for rank in self.ranks]

    def close(self):
        with contextlib.suppress(OSError):
            for rank in self.ranks:
                rank.send(None)
        try:
            self.process.wait(60)
        except subprocess.TimeoutExpired:
            self.process.terminate()

    def step(self, tokens, bf16=False, meanwhile=None):
        """Seconds of the slowest rank, the gradient norm, and each rank's shared memory."""
        for rank in self.ranks:
            rank.send((tokens, bf16))
        while meanwhile and not wait(self.ranks, 0.002):
            meanwhile()
        if not all(rank.poll(DEADLINE_SECONDS) for rank in self.ranks):
            sys.exit(f"error: a step took more than {DEADLINE_SECONDS} s")
        seconds, norms, shared = zip(*(rank.recv() for rank in self.ranks), strict=True)
        return max(seconds), norms[0], shared

    def private_bytes(self):
        texts = (Path(f"/proc/{pid}/status").read_text() for pid in self.pids)
        return [int(re.search(r"RssAnon:\s+(\d+)", text)[1]) * 1024 for text in texts]

    def activation_bytes(self):
        """The largest growth of a worker, private and shared, from a short step to a long one."""
        self.step(64)
        shared_before = self.step(64)[2]
        before, samples = self.private_bytes(), []
        shared = self.step(MEMORY_TOKENS, meanwhile=lambda: samples.append(self.private_bytes()))[2]
        peaks = map(max, zip(*samples, strict=True))
        growths = zip(peaks, before, shared, shared_before, strict=True)
        return max(peak - base + mapped - earlier for peak, base, mapped, earlier in growths)


def step_rows(rounds):
    with contextlib.ExitStack() as stack:
        contenders = {
            "seqsync": Contender(stack, "seqsync", 2),
            "ulysses": Contender(stack, "ulysses", 2),
            "one": Contender(stack, "one", 1, threads=2),
        }
        runs = [(name, False) for name in contenders] + [("seqsync", True), ("ulysses", True)]
        seconds, norms = {run: [] for run in runs}, {}
        for number in range(-2, rounds):  # two rounds warm up
            for name, bf16 in runs[:: 1 if number % 2 else -1]:
                took, norms[name, bf16], _ = contenders[name].step(STEP_TOKENS, bf16)
                seconds[name, bf16] += [took] if number >= 0 else []
    for (name, bf16), norm in norms.items():
        print(
            f"{name}, {'bf16' if bf16 else 'f32'}: {statistics.median(seconds[name, bf16]):.3f} s"
        )
        if not math.isclose(norm, norms["one", False], rel_tol=2e-2 if bf16 else 1e-4):
            sys.exit(f"error: {name} has gradient norm {norm}, one process {norms['one', False]}")
    for name, peer, bf16, target in (
        ("f32 step, speedup over DeepSpeed Ulysses", "ulysses", False, 1.25),
        ("f32 step, speedup over one process with 2 threads", "one", False, 1.1),
        ("bf16 step, speedup over DeepSpeed Ulysses", "ulysses", True, 1.2),
    ):
        pairs = zip(seconds[peer, bf16], seconds["seqsync", bf16], strict=True)
        yield report.row(name, [theirs / ours for theirs, ours in pairs], "ratio", least=target)


def memory_row():
    with contextlib.ExitStack() as stack:
        four = Contender(stack, "seqsync", 4, env=EXACT_MEMORY).activation_bytes()
        one = Contender(stack, "one", 1, threads=2, env=EXACT_MEMORY).activation_bytes()
    print(f"activation memory: {four / 2**20:.0f} MiB of 4 workers each, {one / 2**20:.0f} of one")
    return report.row(
        "peak activation memory, 4 workers against 1", [four / one], "ratio", most=0.4
    )


def machine():
    text = Path("/proc/cpuinfo").read_text()
    versions = {name: importlib.metadata.version(name) for name in ("torch", "deepspeed")}
    return {
        "cpu": re.search(r"model name\s*: (.*)", text)[1],
        "cores": len(os.sched_getaffinity(0)),
        "bf16_instructions": "avx512_bf16" in text or "amx_bf16" in text,
        **versions,
    }


def main():
    parser = argparse.ArgumentParser(prog="tests/bench/compare-torch", description=__doc__)
    parser.add_argument("--json", type=Path, help="write machine and rows to this file")
    parser.add_argument("--rounds", type=int, default=9, help="of each contender, in turns")
    parser.add_argument("--base", type=Path, help=f"an environment with commit {timing.BASE}")
    parts = {
        "ulysses": lambda: [*step_rows(args.rounds), memory_row()],
        "memory": long_sequences.memory_rows,
        "traffic": long_sequences.traffic_rows,
        "speed": lambda: timing.speed_rows(args.rounds, args.base, ["narrow Llama"], 1.1),
        "million": long_sequences.million_rows,
    }
    parser.add_argument("--part", choices=parts, action="append", help="the default is all")
    args = parser.parse_args()
    warnings.simplefilter("ignore", FutureWarning)
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    rows = [entry for part in args.part or parts for entry in parts[part]()]
    for entry in rows:
        print(report.line(entry))
    if args.json:
        args.json.write_text(json.dumps({"machine": machine(), "rows": rows}, indent=1) + "\n")
    return 0 if all(entry["ok"] for entry in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
