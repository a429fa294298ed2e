"""Compares training steps with seqsync, DeepSpeed Ulysses, DDP and one process."""

import argparse
import contextlib
import functools
import importlib.metadata
import json
import os
import re
import statistics
import sys
import warnings
from pathlib import Path

TESTS = Path(__file__).resolve().parents[2]
sys.path += [str(TESTS / "bench"), str(TESTS / "python")]

from comparison import hosts  # noqa: E402
from model_sweep import report, timing  # noqa: E402
from result_rows import Target, exit_status  # noqa: E402
from torch_comparison import long_sequences, media_memory, own_clips, two_hosts  # noqa: E402
from torch_comparison.contender import Contender  # noqa: E402

STEP_TOKENS, ELASTIC_TOKENS, MEMORY_TOKENS = 8192, 4608, 16384
# Freed tensors go back to the system, so that resident memory is what is allocated.
EXACT_MEMORY = {"MALLOC_MMAP_THRESHOLD_": "65536", "MIMALLOC_PURGE_DELAY": "0"}


def _in_turns(runs, tokens, rounds):
    """The seconds of each of `runs`, a contender's name and whether it uses bf16, by round."""
    with contextlib.ExitStack() as stack:
        contenders = {name: Contender(stack, name) for name in {name for name, _ in runs} - {"one"}}
        contenders["one"] = Contender(stack, "one", 1, threads=2)
        seconds, expected = {run: [] for run in runs}, contenders["one"].step([tokens])
        for number in range(-2, rounds):  # two rounds warm up
            for name, bf16 in runs[:: 1 if number % 2 else -1]:
                step = contenders[name].step([tokens], bf16)
                step.check(name, expected, 2e-2 if bf16 else 1e-4)
                seconds[name, bf16] += [step.seconds] if number >= 0 else []
    for (name, bf16), times in seconds.items():
        print(f"{name}, {'bf16' if bf16 else 'f32'}: {statistics.median(times):.3f} s")
    return seconds


def step_rows(rounds):
    runs = [(name, False) for name in ("seqsync", "ulysses", "one")]
    seconds = _in_turns([*runs, ("seqsync", True), ("ulysses", True)], STEP_TOKENS, rounds)
    for name, peer, bf16, target in (
        ("f32 step, speedup over DeepSpeed Ulysses", "ulysses", False, Target(1.25, 1.16, 0.30)),
        (
            "f32 step, speedup over one process with 2 threads",
            "one",
            False,
            Target(1.1, 1.10, 0.53),
        ),
        ("bf16 step, speedup over DeepSpeed Ulysses", "ulysses", True, Target(1.2, 1.71, 0.45)),
    ):
        pairs = zip(seconds[peer, bf16], seconds["seqsync", bf16], strict=True)
        yield report.row(name, [theirs / ours for theirs, ours in pairs], "ratio", least=target)


def elastic_rows(rounds):
    """The difference is small beside the noise, so it takes five times the rounds."""
    seconds = _in_turns([("elastic", False), ("seqsync", False)], ELASTIC_TOKENS, 5 * rounds)
    ratios = [elastic / plain for elastic, plain in zip(*seconds.values(), strict=True)]
    target = Target(1.02, reached=1.02, spread=0.73)
    yield report.row("step of an elastic job against another", ratios, "ratio", most=target)


def _activation_bytes(contender):
    """The largest growth of a worker, private and shared, from a short step to a long one."""

    def private():
        texts = (Path(f"/proc/{pid}/status").read_text() for pid in contender.pids)
        return [int(re.search(r"RssAnon:\s+(\d+)", text)[1]) * 1024 for text in texts]

    contender.step([64])
    shared_before = contender.step([64]).shared_bytes
    before, samples = private(), []
    step = contender.step([MEMORY_TOKENS], meanwhile=lambda: samples.append(private()))
    peaks = map(max, zip(*samples, strict=True))
    growths = zip(peaks, before, step.shared_bytes, shared_before, strict=True)
    return max(peak - base + mapped - earlier for peak, base, mapped, earlier in growths)


def memory_row():
    with contextlib.ExitStack() as stack:
        four = _activation_bytes(Contender(stack, "seqsync", 4, env=EXACT_MEMORY))
        one = _activation_bytes(Contender(stack, "one", 1, threads=2, env=EXACT_MEMORY))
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
    parser.add_argument("--rounds", type=int, help="of each contender; 2 on hosts, otherwise 9")
    parser.add_argument("--layers", type=int, default=2, help="of the Wan, and of a Llama on hosts")
    parser.add_argument("--steps", type=int, help="of the parts own (40) and own-link (12)")
    parser.add_argument("--plots", type=Path, help="draw packs.png and memory.png in this folder")
    parser.add_argument("--base", type=Path, help=f"an environment with commit {timing.BASE}")

    def plot(name):
        if not (name and args.plots):
            return lambda *_: None
        from torch_comparison import plots  # only they need matplotlib

        return functools.partial(getattr(plots, name), args.plots / f"{name}.png")

    parts = {
        "packs": lambda: two_hosts.rows("Llama", args.layers, args.rounds or 2, plot("packs")),
        "clips": lambda: two_hosts.rows("Wan", args.layers, args.rounds or 2, plot(None)),
        "own": lambda: own_clips.node_rows(args.layers, args.steps),
        "own-link": lambda: own_clips.host_rows(args.layers, args.steps),
        "own-8": lambda: own_clips.estimate_rows(args.layers),
        "ulysses": lambda: [*step_rows(rounds), memory_row()],
        "elastic": lambda: elastic_rows(rounds),
        "workers": lambda: long_sequences.worker_rows(plot("memory")),
        "memory": long_sequences.memory_rows,
        "zero": long_sequences.zero_rows,
        "media": media_memory.rows,
        "traffic": long_sequences.traffic_rows,
        "speed": lambda: timing.speed_rows(rounds, args.base, {"narrow Llama": 1.1}),
        "million": long_sequences.million_rows,
    }
    parser.add_argument("--part", choices=parts, action="append", help="the default is all")
    args = parser.parse_args()
    warnings.simplefilter("ignore", FutureWarning)
    if (rounds := 9 if args.rounds is None else args.rounds) < 1 or args.layers < 1:
        parser.error("--rounds and --layers must be at least 1")
    if args.steps is not None and args.steps < 1:
        parser.error("--steps must be at least 1")
    rows = []
    try:
        for entry in (entry for part in args.part or parts for entry in parts[part]()):
            rows.append(entry)
            print(report.line(entry), flush=True)
    except hosts.Refused as error:
        sys.exit(f"error: cannot make the hosts of the parts packs, clips and own-link: {error}")
    if args.json:
        args.json.write_text(json.dumps({"machine": machine(), "rows": rows}, indent=1) + "\n")
    return exit_status(rows)


if __name__ == "__main__":
    sys.exit(main())
