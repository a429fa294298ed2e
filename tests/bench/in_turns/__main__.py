"""Runs train.py under torchrun, with and without SEQSYNC_SPLIT.

A time is that of the split run over that of the plain one, for all steps after the first
two. The runs alternate, and the row has the median of the rounds and their range over it.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import torch
from result_rows import (
    Target,
    argument_parser,
    at_least,
    exact_row,
    finish,
    print_rows,
    row,
    versions_of,
)

WARM_UP = 2  # steps
DEADLINE_S = 900


def train(ranks, is_split, *arguments):
    variables = os.environ | {"SEQSYNC_SPLIT": str(ranks) if is_split else ""}
    launcher = sys.executable, "-m", "torch.distributed.run", "--standalone"
    script = Path(__file__).with_name("train.py")
    with tempfile.NamedTemporaryFile() as file:
        command = [*launcher, f"--nproc-per-node={ranks}", script, file.name, *map(str, arguments)]
        run = subprocess.run(
            command, env=variables, capture_output=True, text=True, timeout=DEADLINE_S
        )
        if run.returncode or is_split != ("seqsync: SEQSYNC_SPLIT" in run.stderr):
            sys.exit(f"{run.stderr}\ntrain.py has failed, or was not split as asked")
        return torch.load(file.name)


def weights(rounds):
    plain, split = (train(2, is_split, "--steps", 4)["change"] for is_split in (False, True))
    print(f"an epoch changes a weight by up to {plain.abs().max():.1e}")
    error = (split - plain).abs().max().item()
    yield exact_row("error of a weight after an epoch", error, "absolute", 1e-5)


def memory(rounds):
    for ranks, target in (2, Target(0.6, reached=0.52)), (4, 0.33):
        runs = (train(ranks, is_split, "--steps", 3, "--activations") for is_split in (False, True))
        plain, split = (run["activations"] for run in runs)
        name = f"activations of the fullest of {ranks} ranks"
        yield row(name, [split / plain], "ratio", target)


def times(rounds, *arguments):
    ratios = []
    for _ in range(rounds):
        plain, split = (train(2, is_split, *arguments)["ends"] for is_split in (False, True))
        ratios.append((split[-1] - split[WARM_UP - 1]) / (plain[-1] - plain[WARM_UP - 1]))
    return ratios


def mixed(rounds):
    ratios = times(rounds, "--steps", 18)
    target = Target(0.7, reached=0.83, spread=0.07)
    yield row("time on 2 ranks, images and clips", ratios, "ratio", target)


def equal(rounds):
    ratios = times(rounds, "--steps", 6, "--frames", 13)
    target = Target(1.11, reached=1.219, spread=0.01)
    yield row("time on 2 ranks, equal clips", ratios, "ratio", target)


def short(rounds):
    ratios = times(rounds, "--steps", 32, "--first-frames", 13, "--frames", 4)
    target = Target(1.03, reached=1.08, spread=0.06)
    yield row("time on 2 ranks, short clips after a long one", ratios, "ratio", target)


def main():
    parts = {part.__name__: part for part in (weights, memory, mixed, equal, short)}
    parser = argument_parser("turns", __doc__)
    parser.add_argument("--part", action="append", choices=parts)
    parser.add_argument("--rounds", type=at_least(1), default=3)
    args = parser.parse_args()
    rows = []
    for name in args.part or parts:
        rows += print_rows(parts[name](args.rounds))
    versions = versions_of("torch", "accelerate", "diffusers")
    return finish(rows, args.json, gpu="none", versions=versions)


if __name__ == "__main__":
    sys.exit(main())
