"""Memory on mock GPUs, in widths: the bytes of a rank's hidden states in bf16.

The models have a quarter of the real width, and run on 2 ranks. A rank then has the heads that it
has among 8 ranks of the real model, and tensors of the whole length weigh as much beside its own.
Large tensors have no values, as in the dry run.
"""

import collections
import contextlib
import gc
from typing import NamedTuple

import mock_gpu
import torch
from dry_run.ranks import SETTINGS
from result_rows import Target, row
from suite.gpu_ranks import run_on_gpus

import seqsync.torch
from lean_layers import allocations
from lean_layers.ladder import RUNGS, TILE_TOKENS
from lean_layers.models import RANKS

DTYPE = torch.bfloat16
GPUS = 8
LAYERS = 2
# The tokens of a rank at which the peak is measured. With fewer, the peak lies in the loss, whose
# blocks have a fixed size.
SHORT, LONG = 163840, 245760
FEW = 16384  # are enough to measure what a layer keeps
LEAST_LISTED = 0.05  # widths


class Step(NamedTuple):
    """The bytes that a step has added."""

    peak: int
    on_device: int  # after the forward pass
    on_host: int
    sizes_at_peak: list[int]


def _on_gpus(function, *arguments):
    return run_on_gpus(function, *arguments, workers=RANKS, env=SETTINGS)


def _width(family):
    return family.WIDTH * RANKS // GPUS


def _build(family, layers=LAYERS):
    with torch.device("meta"):
        model = family.build(_width(family), layers, head_dim=128)
    return torch.nn.Module.to(model, DTYPE).to_empty(device="cuda")


def _step(family, model, rank_tokens, context=contextlib.nullcontext):
    model.zero_grad()
    gc.collect()
    torch.cuda.synchronize()
    before = allocations.live_bytes()
    with allocations.recording() as events:
        with mock_gpu.counting() as forward, context():
            loss = family.loss(model, rank_tokens * RANKS)
        kept = allocations.live_bytes() - before
        loss.backward()
    sizes = allocations.at_peak(events)
    return Step(sum(sizes), kept, forward["d2h"], sizes)


def _later_step(family, model, rank_tokens, context=contextlib.nullcontext):
    """The first step of a model allocates buffers that stay."""
    _step(family, model, 3 * TILE_TOKENS, context)
    return _step(family, model, rank_tokens, context)


def _steps_of_rung(family, rung):
    shallow = rung.apply(family, _build(family, LAYERS - 1), TILE_TOKENS)
    with_one_layer_less = _later_step(family, shallow, FEW)
    model = rung.apply(family, _build(family), TILE_TOKENS)
    few = _later_step(family, model, FEW)
    return with_one_layer_less, few, _step(family, model, SHORT), _step(family, model, LONG)


def peak_rows(family, args):
    """The peak is the slope between two lengths, so that weights and gradients drop out."""
    token_bytes = _width(family) * DTYPE.itemsize
    for name in args.rung:
        rung = RUNGS[name]
        by_rank = _on_gpus(_steps_of_rung, family, rung)
        shallow, few, short, long = max(by_rank, key=lambda steps: steps[-1].peak)
        peak = (long.peak - short.peak) / (LONG - SHORT) / token_bytes
        on_device = (few.on_device - shallow.on_device) / FEW / token_bytes
        on_host = (few.on_host - shallow.on_host) / FEW / token_bytes

        title = f"{family.__name__}, {rung.title}"
        target = family.PEAK_TARGET if name == "tiles" else None
        yield row(f"{title}: peak with {LAYERS} layers", [peak], "widths", target)
        if args.sizes:
            _print_sizes(long.sizes_at_peak, LONG * token_bytes)
        yield row(f"{title}: a layer keeps on the device", [on_device], "widths")
        yield row(f"{title}: a layer keeps on the host", [on_host], "widths")


def _print_sizes(sizes, width_bytes):
    counts = collections.Counter(round(size / width_bytes, 2) for size in sizes)
    listed = [f"{count} x {size}" for size, count in counts.items() if size >= LEAST_LISTED]
    print(f"    at the peak of {LONG} tokens a rank:", ", ".join(listed))


class HostCheckpoint(torch.autograd.Function):
    """A reentrant checkpoint that keeps its first input on the host, as many trainers have one."""

    @staticmethod
    def forward(ctx, function, hidden, *rest):
        ctx.function, ctx.rest, ctx.device = function, rest, hidden.device
        ctx.save_for_backward(hidden.to("cpu", non_blocking=True))
        return function(hidden, *rest)

    @staticmethod
    def backward(ctx, grad):
        hidden = ctx.saved_tensors[0].to(ctx.device, non_blocking=True).detach().requires_grad_()
        rest = [x.detach() if torch.is_tensor(x) else x for x in ctx.rest]
        with torch.enable_grad():
            ctx.function(hidden, *rest).backward(grad)
        return None, hidden.grad, *(None for _ in rest)


def _everything_on_the_host(family, model):
    return lambda: torch.autograd.graph.save_on_cpu(pin_memory=True)


def _checkpoints_on_the_host(family, model):
    family.enable_checkpoints(model, offload=True)
    return contextlib.nullcontext


def _own_function(family, model):
    family.set_checkpoint_function(model, HostCheckpoint.apply)
    return contextlib.nullcontext


def _block_swapping(family, model):
    """Block swapping moves the weights in hooks that read no activations."""
    family.enable_checkpoints(model, offload=False)
    for layer in family.layers(model):
        layer.register_full_backward_hook(lambda *_: None)
    return contextlib.nullcontext


def _kept_by_a_layer(family, prepare, field):
    """Returns this rank's bytes over those of one process."""
    kept = []
    for wrap in (seqsync.torch.parallelize, lambda model: model):
        steps = []
        for layers in (LAYERS, LAYERS + 1):
            model = _build(family, layers)
            context = prepare(family, model)
            steps.append(_later_step(family, wrap(model), FEW, context))
        fewer, more = (getattr(step, field) for step in steps)
        kept.append(more - fewer)
    return kept[0] / kept[1]


def offloading_rows(family, args):
    """What a layer moves to the host on all ranks, over what it moves in one process."""
    # Each with the figure that has been reached, for the worse of the models.
    ways = {
        "save_on_cpu": (_everything_on_the_host, 1.02),
        "checkpoints on the host": (_checkpoints_on_the_host, 1.0),
        "a checkpoint function": (_own_function, 1.0),
    }
    for title, (prepare, reached) in ways.items():
        shares = _on_gpus(_kept_by_a_layer, family, prepare, "on_host")
        name = f"{family.__name__}, {title}: host bytes / one process"
        yield row(name, [sum(shares)], "ratio", Target(1.1, reached))


def swapping_rows(family, args):
    shares = _on_gpus(_kept_by_a_layer, family, _block_swapping, "on_device")
    name = f"{family.__name__}, block swapping: activations of a rank / one process"
    yield row(name, [max(shares)], "ratio", Target(0.55, reached=0.5))
