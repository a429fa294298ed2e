"""Measures the memory and the time of checkpoints, offloading, tiles and kept attention."""

import sys

import conftest
from dry_run import ranks
from result_rows import argument_parser, at_least, finish, print_rows

from lean_layers import memory, times, tokens
from lean_layers.ladder import RUNGS
from lean_layers.models import MODELS

PARTS = {
    "peaks": memory.peak_rows,
    "tokens": tokens.rows,
    "offloading": memory.offloading_rows,
    "swapping": memory.swapping_rows,
    "times": times.ladder_rows,
    "attention": times.attention_rows,
}


def main():
    parser = argument_parser("memory", __doc__)
    parser.add_argument("--part", action="append", choices=PARTS)
    parser.add_argument("--model", action="append", choices=MODELS)
    parser.add_argument("--rung", action="append", choices=RUNGS, help="in peaks, tokens, times")
    parser.add_argument("--sizes", action="store_true", help="list the tensors at each peak")
    parser.add_argument("--rounds", type=at_least(1), default=7, help="of the timed steps")
    args = parser.parse_args()
    args.rung = args.rung or list(RUNGS)
    conftest.DEADLINE_SECONDS = ranks.DEADLINE_SECONDS
    rows = []
    for part in args.part or PARTS:
        for name in args.model or MODELS:
            rows += print_rows(PARTS[part](MODELS[name], args))
    return finish(rows, args.json, gpu="mock")


if __name__ == "__main__":
    sys.exit(main())
