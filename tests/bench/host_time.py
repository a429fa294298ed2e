"""Measures the host's time in split models, eager and compiled, against that of plain models.

All times are CPU times. The models under comparison take turns, and a figure is the median of the
rounds, except in `device`. Of several ranks, the one with the largest figure counts.

    device        Tiny models on 2 ranks against Ulysses written by hand: see host_device.py.
    round-trips   How often a step on 8 ranks waits for the daemon or for another rank's host.
    kernels       The fused kernels that Inductor launches, on one rank.
    scaling       One rank's work outside the layers in a large job: see host_scaling.py.
    convolutions  Both passes of convolutions on a waveform, on 2 ranks.
    step          Both passes of a Llama with real kernels, on 2 ranks.
"""

import argparse
import functools
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import host_device
import torch
from host_models import FAMILIES, Convolutions, EmptyKernel, Llama, use_empty_kernels
from result_rows import (
    TIME_SPREAD,
    Target,
    argument_parser,
    at_least,
    finish,
    print_rows,
    ratio_row,
    row,
)

import seqsync.torch
from seqsync import _library

LAYERS = 6
WARM_UP_STEPS = 4
KERNEL_TARGETS = {"Llama": Target(1.1, reached=0.85), "Wan": Target(1.1, reached=0.90)}


def build(family, *sizes, transport=None, mode="eager"):
    """Without a `transport`, the model is not split."""
    torch.manual_seed(0)
    model = family.build(*sizes)
    if transport:
        seqsync.torch.parallelize(model, transport=transport)
    if mode == "compiled":
        for layer in family.layers(model):
            layer.compile(fullgraph=True)
    return model


def step_time(family, model, batch, clock=time.thread_time):
    """Returns the milliseconds of both passes."""
    model.zero_grad()
    start = clock()
    family.loss(model(**batch)).backward()
    return 1e3 * (clock() - start)


def take_turns(measure, models, rounds):
    """Returns the results of `measure(model)` in each round, by the model's name."""
    results = {name: [] for name in models}
    for _ in range(WARM_UP_STEPS + rounds):
        for name, model in models.items():
            results[name].append(measure(model))
    return {name: values[WARM_UP_STEPS:] for name, values in results.items()}


# Layers with empty kernels


def fused_kernels(family, model, batch):
    """Returns the launches of fused kernels in both passes. Only the layers have any."""
    EmptyKernel.launches = 0
    step_time(family, model, batch)
    return EmptyKernel.launches


def kernel_rows(modes, args):
    """Compares the fused kernels of a compiled model with those of one that is not split."""
    if "compiled" not in modes:
        return
    use_empty_kernels()
    for name in args.family or FAMILIES:
        family = FAMILIES[name]
        batch = family.batch()
        split = build(family, LAYERS, transport="auto", mode="compiled")
        unsplit = build(family, LAYERS, mode="compiled")
        for _ in range(WARM_UP_STEPS):
            counts = [fused_kernels(family, model, batch) for model in (split, unsplit)]
        title = f"{family.__name__}: fused kernels / unsplit"
        yield row(title, [counts[0] / counts[1]], "ratio", KERNEL_TARGETS[family.__name__])


def scaling_rows(_modes, _args):
    import host_scaling

    return host_scaling.rows()


# Steps with real kernels


def process_times(family, models, batch, rounds):
    """Returns the times of all threads. All models must have the gradients of "plain"."""
    measure = functools.partial(step_time, family, batch=batch, clock=time.process_time)
    times = take_turns(measure, models, max(rounds // 3, 1))
    expected = torch.cat([x.grad.flatten() for x in models["plain"].parameters()])
    for name, model in models.items():
        found = torch.cat([x.grad.flatten() for x in model.parameters()])
        error = (found - expected).abs().max() / expected.abs().max()
        if not error <= 1e-3:
            sys.exit(f"{family.__name__}, {name}: the gradients are off by {error:.1e}")
    return times


def convolution_rows(_modes, args):
    models = {"plain": build(Convolutions), "split": build(Convolutions, transport="auto")}
    times = process_times(Convolutions, models, Convolutions.batch(), args.rounds)
    target = Target(0.65, reached=0.46, spread=TIME_SPREAD)
    yield ratio_row("convolutions: a rank / one process", times["split"], times["plain"], target)


def step_rows(modes, args):
    llama = functools.partial(build, Llama, 2, 128, 384)
    models = {mode: llama(transport="auto", mode=mode) for mode in modes}
    models["plain"] = llama()
    if "compiled" in modes:
        models["plain, compiled"] = llama(mode="compiled")
    times = process_times(Llama, models, Llama.packed([2048]), args.rounds)
    yield row("real step: eager process", times["plain"], "ms")
    for mode in modes:
        yield ratio_row(f"real step: {mode} rank / eager process", times[mode], times["plain"])
    if "compiled" in modes:
        name = "real step: compiled rank / compiled process"
        yield ratio_row(name, times["compiled"], times["plain, compiled"])


# For each part, its function and its number of ranks.
PARTS = {
    "device": (host_device.rows, 2),
    "round-trips": (host_device.round_trip_rows, 8),
    "kernels": (kernel_rows, 1),
    "scaling": (scaling_rows, None),  # it simulates its ranks
    "convolutions": (convolution_rows, 2),
    "step": (step_rows, 2),
}


def worker(args):
    part, folder = args.worker
    function, _ = PARTS[part]
    random.seed(0)
    modes = ["eager"] if args.eager else ["eager", "compiled"]
    rows = list(function(modes, args))
    Path(folder, f"{os.getpid()}.json").write_text(json.dumps(rows))


def run_part(part):
    _, ranks = PARTS[part]
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, *sys.argv, "--worker", part, folder]
        if ranks:
            command = [_library.NATIVE / "bin" / "seqctl", "run", "-w", str(ranks), "--", *command]
        subprocess.run(command, check=True, timeout=1800)
        by_rank = [json.loads(path.read_text()) for path in Path(folder).glob("*.json")]
    return [max(rows, key=lambda each: each["value"]) for rows in zip(*by_rank, strict=True)]


def main():
    parser = argument_parser("host-time", __doc__)
    parser.add_argument("--part", action="append", choices=PARTS)
    parser.add_argument("--eager", action="store_true", help="compile nothing")
    parser.add_argument("--family", action="append", choices=FAMILIES)
    parser.add_argument("--backend", default="inductor", help="of torch.compile, in `device`")
    parser.add_argument("--layers", type=at_least(2), default=30, help="of the models in `device`")
    parser.add_argument("--calls", action="store_true", help="count Python calls in `device`")
    parser.add_argument(
        "--rounds", type=at_least(1), default=21, help="real kernels run a third of them"
    )
    parser.add_argument("--worker", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        return worker(args)
    rows = []
    for part in args.part or PARTS:
        rows += print_rows(run_part(part))
    return finish(rows, args.json, gpu="none")


if __name__ == "__main__":
    sys.exit(main())
