"""Runs train.py under torchrun, with and without SEQSYNC_SPLIT.

A speed is the time of the plain run over that of the split one, for all steps after the first
two. The runs alternate, and the row has the median of the rounds and their range over it.
"""

import argparse
import json
import os
import platform
import statistics
import subprocess
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path

import torch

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


def row(name, values, unit, target, is_upper_limit):
    value = statistics.median(values)
    return {
        "name": name,
        "value": value,
        "unit": unit,
        "spread": (max(values) - min(values)) / value if value else 0,
        "target": target,
        "ok": value <= target if is_upper_limit else value >= target,
    }


def weights(rounds):
    plain, split = (train(2, is_split, "--steps", 4)["change"] for is_split in (False, True))
    print(f"an epoch changes a weight by up to {plain.abs().max():.1e}")
    error = (split - plain).abs().max().item()
    yield row("error of a weight after an epoch", [error], "absolute", 1e-5, True)


def memory(rounds):
    for ranks, target in (2, 0.6), (4, 0.33):
        runs = (train(ranks, is_split, "--steps", 3, "--activations") for is_split in (False, True))
        plain, split = (run["activations"] for run in runs)
        name = f"activations of the fullest of {ranks} ranks"
        yield row(name, [split / plain], "ratio", target, True)


def speeds(rounds, *arguments):
    ratios = []
    for _ in range(rounds):
        plain, split = (train(2, is_split, *arguments)["ends"] for is_split in (False, True))
        ratios.append((plain[-1] - plain[WARM_UP - 1]) / (split[-1] - split[WARM_UP - 1]))
    return ratios


def mixed(rounds):
    ratios = speeds(rounds, "--steps", 18)
    yield row("speed on 2 ranks, images and clips", ratios, "ratio", 1.25, False)


def equal(rounds):
    ratios = speeds(rounds, "--steps", 6, "--frames", 13)
    yield row("speed on 2 ranks, equal clips", ratios, "ratio", 0.9, False)


def main():
    parts = {part.__name__: part for part in (weights, memory, mixed, equal)}
    parser = argparse.ArgumentParser(prog="turns", description=__doc__)
    parser.add_argument("--part", action="append", choices=parts)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", metavar="FILE", help="also write the rows there")
    args = parser.parse_args()

    rows = []
    for name in args.part or parts:
        for each in parts[name](args.rounds):
            verdict = f"target {each['target']}, {'met' if each['ok'] else 'MISSED'}"
            figure = f"{each['value']:9.3g} {each['unit']:9}spread {each['spread']:4.0%}"
            print(f"{each['name']:42}{figure}  {verdict}", flush=True)
            rows.append(each)
    if args.json:
        versions = {name: version(name) for name in ("torch", "accelerate", "diffusers")}
        machine = {
            "system": platform.platform(),
            "cores": os.cpu_count(),
            "gpu": "none",
            **versions,
        }
        Path(args.json).write_text(json.dumps({"machine": machine, "rows": rows}, indent=1))
    return 0 if all(each["ok"] for each in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
