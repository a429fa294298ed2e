"""Counts the work of the device transport on mock GPUs. It measures no time."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import mock_gpu
import torch
import torch.distributed as dist
from device_memory import RANK_TOKENS, peak_bytes
from result_rows import Target, argument_parser, exact_row, finish, print_rows
from support.core.random_layers import random_layers
from support.models.diffusion import wan
from support.tiny_models import text, tiny

import seqsync.torch
from seqsync import _library
from seqsync.torch import Context, Mask, _timing

RANKS, HEADS, KV_HEADS, HEAD_DIM = 4, 12, 4, 16
BATCHES = {
    "full": ([512], Mask.full()),
    "causal": ([512], Mask.causal()),
    "packed": (
        [190, 1, 90, 6, 20, 29, 27, 26, 4, 10, 5, 17, 26, 16, 17, 22, 14, 27, 93],
        Mask.causal(),
    ),
    "few documents": ([200, 31, 1, 96, 17, 120, 47], Mask.causal()),
}
# A plain number is a target that is met exactly.
CALLS = {
    "full": Target(4, reached=2),
    "causal": Target(4, reached=2),
    "packed": 4,
    "few documents": 4,
}
LAUNCHES = {"full": 32, "causal": 32, "packed": 43, "few documents": Target(43, reached=40)}
# What the last batch saves is only shown.
TRAFFIC = {"full": 1, "causal": 1, "packed": Target(0.5, reached=0.38)}


def largest(context, counts):
    every = context.runtime.group.objects(counts)
    return {name: max(each[name] for each in every) for name in counts}


def shards(rows):
    options = {"device": "cuda", "dtype": torch.bfloat16, "requires_grad": True}
    return [torch.randn(rows, heads, HEAD_DIM, **options) for heads in (HEADS, KV_HEADS, KV_HEADS)]


def layer(context, lengths, mask):
    """Both passes of one layer: what a second layer adds to a step."""
    totals = []
    for layers in (1, 1, 1, 2):
        with context.step(lengths, mask) as step:
            inputs = [shards(len(step.indices)) for _ in range(layers)]
            with mock_gpu.counting() as seen:
                outputs = [step.attention(*each) for each in inputs]
                step.sum(torch.cat(outputs)).backward()
        totals.append(seen)
    return largest(context, {name: totals[3][name] - totals[2][name] for name in seen})


def layer_rows():
    context, rows = Context(torch.nn.Module()), []
    folder = Path(context.runtime.group.objects(tempfile.gettempdir() + f"/counts{os.getpid()}")[0])
    store = dist.FileStore(str(folder), RANKS)  # which removes its file
    dist.init_process_group("nccl", store=store, rank=seqsync.torch.rank(), world_size=RANKS)
    inputs = shards(512 // RANKS)
    with mock_gpu.counting() as ulysses:
        _timing.ulysses(*inputs).sum().backward()
    dist.destroy_process_group()
    for name, batch in BATCHES.items():
        seen = layer(context, *batch)
        ratio = seen["received"] / sum(batch[0]) / (ulysses["received"] / 512)  # per token
        rows += [
            exact_row(f"{name}: attention calls", seen["attention"], "calls", CALLS[name]),
            exact_row(f"{name}: kernel launches", seen["kernels"], "launches", LAUNCHES[name]),
            exact_row(f"{name}: host synchronizations", seen["syncs"], "waits", 0),
            exact_row(f"{name}: bytes over PCIe", seen["h2d"] + seen["d2h"], "bytes", 0),
            exact_row(f"{name}: bytes received / Ulysses", ratio, "ratio", TRAFFIC.get(name)),
        ]
    return rows


def step_syncs(model, batch):
    """The most in a step, after the first. Every third one also compares the parameters."""
    model, counts = seqsync.torch.parallelize(model.cuda()), []
    batch = {name: x.cuda() for name, x in batch.items()}
    for _ in range(4):
        with mock_gpu.counting() as seen, torch.autocast("cuda", torch.bfloat16):
            out = model(**batch)
            (out.loss if "labels" in batch else out.sample.float().square().mean()).backward()
        counts.append(seen["syncs"])
    return largest(model._seqsync.context, {"syncs": max(counts[1:])})["syncs"]


def model_rows():
    (video, inputs), rows = wan(), []
    for name, build, batch in (
        ("Llama", lambda n: tiny(num_hidden_layers=n), text(1, 64)),
        ("Wan", lambda n: type(video).from_config(video.config, num_layers=n), inputs(1, 4, 5)),
    ):
        few, many = (step_syncs(build(layers), batch) for layers in (2, 8))
        rows.append(
            exact_row(f"{name}, 2 layers: host synchronizations in a step", few, "waits", 10)
        )
        rows.append(exact_row(f"{name}, 8 layers: the same", many, "waits", min(few, 10)))
    return rows


def count_rows():
    return layer_rows() + model_rows()


def memory_rows():
    few = peak_bytes(64)
    many = peak_bytes(512)
    scale = 16384 / RANK_TOKENS / 2**30
    rows = []
    for name in few:
        rows += [
            exact_row(f"{name}, 512 ranks, scaled to 16K each", many[name] * scale, "GiB"),
            exact_row(f"{name} held at once, 512 ranks / 64", many[name] / few[name], "ratio", 2),
        ]
    return rows


def worker(part, path):
    if part == "counts":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        rows = count_rows()
    else:
        error = random_layers(28)
        name = f"relative error in f32 over Gloo, {seqsync.torch.world_size()} ranks"
        rows = [exact_row(name, largest(Context(torch.nn.Module()), {0: error})[0], "ratio", 1e-5)]
    if seqsync.torch.rank() == 0:
        Path(path).write_text(json.dumps(rows))


def main():
    parser = argument_parser("device-counts", __doc__)
    parser.add_argument("--worker", nargs=2, help=argparse.SUPPRESS)
    args, rows = parser.parse_args(), []
    if args.worker:
        return worker(*args.worker)
    with tempfile.NamedTemporaryFile("r") as result:
        for part, ranks in (("counts", RANKS), *(("error", n) for n in range(1, 6))):
            command = [_library.NATIVE / "bin" / "seqctl", "run", "-w", str(ranks), "--"]
            command += [sys.executable, __file__, "--worker", part, result.name]
            if part == "counts":
                command = [sys.executable, Path(mock_gpu.__file__).with_name("run"), *command]
            subprocess.run(command, check=True, timeout=900)
            rows += json.loads(Path(result.name).read_text())
    rows += memory_rows()
    print_rows(rows)
    return finish(rows, args.json, gpu="mock")


if __name__ == "__main__":
    sys.exit(main())
