"""The longest sample that fits on 8 GPUs of 80 GB, with the time and the pinned memory of its step.

The real model runs under FSDP2 on 8 mock GPUs that have more memory, near the length that is
sought. The allocations of rank 0 then run again, to find the least memory in which they succeed.
The result is scaled to the memory that an H100 has left.
"""

import contextlib
import functools
import os
from typing import NamedTuple

import mock_gpu
import torch
from dry_run import host, operations, ranks, timeline
from dry_run.costs import Cost
from result_rows import exact_row

from lean_layers import allocations
from lean_layers.ladder import RUNGS, TILE_TOKENS

GPUS = 8
GPU_BYTES = 81559 << 20  # of an H100
LIBRARY_BYTES = 2 << 30  # assumed, for CUDA's context and the workspaces of cuDNN
# For each parameter. The model has the first two in bf16. The optimizer has a copy in f32, and
# Adam's two moments.
WEIGHT_BYTES, GRADIENT_BYTES, OPTIMIZER_BYTES = 2, 2, 12
OFFLOADED_DEPTH = 3  # enough, since a layer then leaves only its gradients on the device
FIRST_LENGTH = 0.1  # of the second step, before which seqsync empties the cache anyway
SCALE_MAX = 1.3
RUNS_MAX = 4
DEFAULT_TIMEOUT_SECONDS = 1800


class Recording(NamedTuple):
    events: list[allocations.Event]  # of both steps
    step: list[operations.Operation]  # the second
    peak: int  # the most bytes of the steps' tensors
    gradients: int  # the bytes among them that do not grow with the tokens
    besides: int  # the bytes of weights and optimizer state, and of the other layers' gradients
    nccl: int  # the bytes of FSDP2's and seqsync's communicators


def _train(rung, job):
    model, blocks, all_parameters = ranks.build(job)
    rung.apply(job.model, model, TILE_TOKENS)
    ranks.shard_weights(model, blocks)
    own = ranks.parameters(model)
    state = all_parameters * (WEIGHT_BYTES + GRADIENT_BYTES + OPTIMIZER_BYTES) // job.ranks
    gradients = own * GRADIENT_BYTES // job.ranks
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()

    is_recorded = os.environ["RANK"] == "0"
    recording = allocations.recording() if is_recorded else contextlib.nullcontext()
    step = None
    with ranks.planned_as_whole(job, model, all_parameters), recording as events:
        for batch in job.batches:
            if is_recorded and batch is job.batches[-1]:
                _, step = ranks.traced_step(model, job.model.script(model, batch))
            else:
                job.model.script(model, batch)().backward()
                torch.cuda.synchronize()
                model.zero_grad()
    peak = torch.cuda.max_memory_allocated() - before
    return Recording(events, step, peak, gradients, state - gradients, mock_gpu.nccl_bytes())


class Fit(NamedTuple):
    tokens: float
    seconds: float
    pinned_bytes: int  # of all ranks
    reserved_over_allocated: float


def _fits_near(model, rung, tokens):
    """Returns the tokens of the run, and a `Fit` for each value of `expandable_segments`."""
    batch, tokens = model.longest_batch(int(tokens))
    first, _ = model.longest_batch(int(FIRST_LENGTH * tokens))
    depth = OFFLOADED_DEPTH if rung.offloads else model.layers
    job = ranks.Job(model, [first, batch], GPUS, depth=depth)
    by_rank = ranks.run(job, train=functools.partial(_train, rung))
    own = by_rank[0]
    of_fullest = max(each.peak for each in by_rank) / own.peak
    room = GPU_BYTES - LIBRARY_BYTES - own.nccl - own.besides
    step = host.evenly(operations.extended(own.step, depth, model.layers))
    downloads = [each.size for each in step if each.cost.kind == "download"]

    def fit(is_expandable):
        needed = allocations.least_memory(own.events, is_expandable)
        scale = (room - own.gradients) / (needed * of_fullest - own.gradients)
        pinned = allocations.pinned_bytes([round(size * scale) for size in downloads])
        return Fit(tokens * scale, _seconds(step, scale), GPUS * pinned, needed / own.peak)

    return tokens, {each: fit(each) for each in (False, True)}


def _seconds(step, scale):
    """Returns the time of a step with `scale` times as many tokens."""

    def scaled(operation):
        if operation.stream is None:
            return operation
        kind, seconds = operation.cost
        factor = scale**2 if operation.attention else scale
        return operation._replace(cost=Cost(kind, seconds * factor))

    (rank,) = timeline.replay([list(map(scaled, step))])
    return rank.seconds


def _fits(model, rung, tokens):
    for _ in range(RUNS_MAX):
        ran, fits = _fits_near(model, rung, tokens)
        tokens = (fits[False].tokens * fits[True].tokens) ** 0.5
        if 1 / SCALE_MAX < tokens / ran < SCALE_MAX:
            return ran, fits
    raise RuntimeError(f"{rung.title}: the search for the tokens that fit does not settle")


def rows(family, args):
    for name in args.rung:
        rung = RUNGS[name]
        ran, fits = _fits(family.REAL, rung, family.TOKENS[name])
        yield exact_row(f"{family.__name__}, {rung.title}: tokens of the run", ran / 1e6, "million")
        for is_expandable, fit in fits.items():
            title = (
                f"{family.__name__}, {rung.title}, {'expandable' if is_expandable else 'default'}"
            )
            target = family.MILLION_TOKENS_TARGETS.get(is_expandable) if name == "tiles" else None
            label = f"{title}: tokens on {GPUS} x 80 GB"
            yield exact_row(label, fit.tokens / 1e6, "million", target, is_minimum=True)
            yield exact_row(f"{title}: reserved / allocated", fit.reserved_over_allocated, "ratio")
            yield exact_row(f"{title}: estimated step", fit.seconds, "s")
            over_timeout = fit.seconds / DEFAULT_TIMEOUT_SECONDS
            yield exact_row(f"{title}: step / default timeout", over_timeout, "ratio")
            yield exact_row(f"{title}: pinned on the node", fit.pinned_bytes / 2**30, "GiB")
