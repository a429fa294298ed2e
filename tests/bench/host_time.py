"""Measures the host's time in split models, eager and compiled, against that of plain models.

All times are CPU times. The models under comparison take turns, and a figure is the median of the
rounds. Of 2 ranks, the one with the larger figure counts.

    llama, wan    The main thread's time in a layer's forward pass, on one rank. The models are
                  tiny, and Inductor's kernels are empty functions.
    device        The same for both models on 2 ranks, with the device transport over Gloo.
    scaling       One rank's work outside the layers in a large job: see host_scaling.py.
    convolutions  Both passes of convolutions on a waveform, on 2 ranks.
    step          Both passes of a Llama with real kernels, on 2 ranks.
"""

import argparse
import functools
import json
import os
import platform
import random
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

import torch
from host_models import Convolutions, Llama, Wan
from torch import nn

import seqsync.torch
from seqsync import _library

LAYERS = 6
WARM_UP_STEPS = 4
TARGETS = {Llama: {"eager": 3.5, "compiled": 2.0}, Wan: {"eager": 5, "compiled": 2.5}}


def row(name, values, unit, target=None):
    value = statistics.median(values)
    return {
        "name": name,
        "value": value,
        "unit": unit,
        "spread": (max(values) - min(values)) / value if value else 0,
        "target": target,
        "ok": None if target is None else 0 < value <= target,
    }


def ratio_row(name, values, references, target=None):
    ratios = [value / reference for value, reference in zip(values, references, strict=True)]
    return row(name, ratios, "ratio", target)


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


class EmptyKernel:
    """Stands for each fused kernel of Inductor."""

    launches = 0

    def __init__(self, *_source, **_options):
        pass

    def __call__(self, *_buffers):
        EmptyKernel.launches += 1


def use_empty_kernels():
    from torch._inductor.async_compile import AsyncCompile

    AsyncCompile.cpp_pybinding = EmptyKernel
    torch.set_flush_denormal(True)  # uninitialized results would slow the matrix products down


def layer_time(family, model, batch):
    """Runs a step, and returns the milliseconds of the median layer's forward pass."""
    times = []

    def timed_call(*args, **kwargs):
        start = time.thread_time()
        output = nn.Module.__call__(*args, **kwargs)
        times.append(time.thread_time() - start)
        return output

    # Hooks would be compiled with the layer.
    with mock.patch.object(type(family.layers(model)[0]), "__call__", timed_call):
        step_time(family, model, batch)
    return 1e3 * statistics.median(times)


def fused_kernels(family, model, batch):
    """Returns the launches of fused kernels in both passes. Only the layers have any."""
    EmptyKernel.launches = 0
    step_time(family, model, batch)
    return EmptyKernel.launches


def new_length_row(family, model, rounds):
    """Each length runs twice. The first few make it dynamic."""
    new = []
    known = []
    for size in range(1, 1 + WARM_UP_STEPS + rounds):
        new.append(step_time(family, model, family.batch(size)))
        known.append(step_time(family, model, family.batch(size)))
    name = f"{family.__name__}: compiled step, new length / known length"
    return ratio_row(name, new[WARM_UP_STEPS:], known[WARM_UP_STEPS:], 1.2)


def layer_rows(family, modes, rounds):
    use_empty_kernels()
    name = family.__name__
    models = {mode: build(family, LAYERS, transport="auto", mode=mode) for mode in modes}
    models["plain"] = build(family, LAYERS)
    batch = family.batch()
    times = take_turns(lambda model: layer_time(family, model, batch), models, rounds)
    yield row(f"{name}: plain layer", times["plain"], "ms")
    for mode in modes:
        target = TARGETS[family][mode]
        yield ratio_row(f"{name}: {mode} layer / plain", times[mode], times["plain"], target)
    if "compiled" in modes:
        split = fused_kernels(family, models["compiled"], batch)
        unsplit = fused_kernels(family, build(family, LAYERS, mode="compiled"), batch)
        yield ratio_row(f"{name}: fused kernels / unsplit", [split], [unsplit], 1.1)
        yield new_length_row(family, models["compiled"], rounds)


def device_rows(modes, rounds):
    use_empty_kernels()
    for family in (Llama, Wan):
        models = {mode: build(family, LAYERS, transport="device", mode=mode) for mode in modes}
        models["plain"] = build(family, LAYERS)
        measure = functools.partial(layer_time, family, batch=family.batch())
        times = take_turns(measure, models, rounds)
        for mode in modes:
            name = f"{family.__name__}, device transport: {mode} layer"
            yield row(name, times[mode], "ms")
            yield ratio_row(f"{name} / plain", times[mode], times["plain"])


def scaling_rows(_modes, _rounds):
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


def convolution_rows(_modes, rounds):
    models = {"plain": build(Convolutions), "split": build(Convolutions, transport="auto")}
    times = process_times(Convolutions, models, Convolutions.batch(), rounds)
    yield ratio_row("convolutions: a rank / one process", times["split"], times["plain"], 0.65)


def step_rows(modes, rounds):
    llama = functools.partial(build, Llama, 2, 128, 384)
    models = {mode: llama(transport="auto", mode=mode) for mode in modes}
    models["plain"] = llama()
    if "compiled" in modes:
        models["plain, compiled"] = llama(mode="compiled")
    times = process_times(Llama, models, Llama.packed([2048]), rounds)
    yield row("real step: eager process", times["plain"], "ms")
    for mode in modes:
        yield ratio_row(f"real step: {mode} rank / eager process", times[mode], times["plain"])
    if "compiled" in modes:
        name = "real step: compiled rank / compiled process"
        yield ratio_row(name, times["compiled"], times["plain, compiled"])


# For each part, its function and its number of ranks.
PARTS = {
    "llama": (functools.partial(layer_rows, Llama), 1),
    "wan": (functools.partial(layer_rows, Wan), 1),
    "device": (device_rows, 2),
    "scaling": (scaling_rows, None),  # it simulates its ranks
    "convolutions": (convolution_rows, 2),
    "step": (step_rows, 2),
}


def worker(args):
    part, folder = args.worker
    function, _ = PARTS[part]
    random.seed(0)
    modes = ["eager"] if args.eager else ["eager", "compiled"]
    rows = list(function(modes, args.rounds))
    Path(folder, f"{os.getpid()}.json").write_text(json.dumps(rows))


def run_part(part):
    _, ranks = PARTS[part]
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, *sys.argv, "--worker", part, folder]
        if ranks:
            command = [_library.NATIVE / "bin" / "seqctl", "run", "-w", str(ranks), "--", *command]
        subprocess.run(command, check=True, timeout=1800)
        by_rank = [json.loads(path.read_text()) for path in Path(folder).iterdir()]
    return [max(rows, key=lambda each: each["value"]) for rows in zip(*by_rank, strict=True)]


def main():
    parser = argparse.ArgumentParser(prog="host-time", description=__doc__)
    parser.add_argument("--part", action="append", choices=PARTS)
    parser.add_argument("--eager", action="store_true", help="compile nothing")
    parser.add_argument("--rounds", type=int, default=21, help="real kernels run a third of them")
    parser.add_argument("--json", metavar="FILE", help="also write the rows there")
    parser.add_argument("--worker", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error(f"--rounds is {args.rounds}; it must be at least 1")
    if args.worker:
        return worker(args)
    rows = []
    for part in args.part or PARTS:
        for each in run_part(part):
            line = f"{each['name']:64}{each['value']:8.2f} {each['unit']:6}"
            line += f"spread {each['spread']:4.0%}"
            if each["target"] is not None:
                line += f"  target {each['target']}, {'met' if each['ok'] else 'MISSED'}"
            print(line, flush=True)
            rows.append(each)
    if args.json:
        machine = {"system": platform.platform(), "torch": torch.__version__, "gpu": "none"}
        Path(args.json).write_text(json.dumps({"machine": machine, "rows": rows}, indent=1))
    return 1 if any(each["ok"] is False for each in rows) else 0


if __name__ == "__main__":
    sys.exit(main())
