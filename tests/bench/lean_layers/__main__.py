"""Measures the memory and the time of checkpoints, offloading, tiles and kept attention."""

import argparse
import sys

from result_rows import finish, print_row

from lean_layers import memory, times
from lean_layers.ladder import RUNGS
from lean_layers.models import MODELS

PARTS = {
    "peaks": memory.peak_rows,
    "offloading": memory.offloading_rows,
    "swapping": memory.swapping_rows,
    "times": times.ladder_rows,
    "attention": times.attention_rows,
}


def main():
    parser = argparse.ArgumentParser(prog="memory", description=__doc__)
    parser.add_argument("--part", action="append", choices=PARTS)
    parser.add_argument("--model", action="append", choices=MODELS)
    parser.add_argument("--rung", action="append", choices=RUNGS, help="in `peaks` and `times`")
    parser.add_argument("--sizes", action="store_true", help="list the tensors at each peak")
    parser.add_argument("--rounds", type=int, default=7, help="of the timed steps")
    parser.add_argument("--json", metavar="FILE", help="also write the rows there")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error(f"--rounds is {args.rounds}; it must be at least 1")
    args.rung = args.rung or list(RUNGS)
    rows = []
    for part in args.part or PARTS:
        for name in args.model or MODELS:
            for each in PARTS[part](MODELS[name], args):
                print_row(each)
                rows.append(each)
    return finish(rows, args.json, gpu="simulated")


if __name__ == "__main__":
    sys.exit(main())
