"""Compares the host's time on the device transport with that of Ulysses written by hand.

    plain       the model alone, on as many tokens as one rank has
    Ulysses     see host_ulysses.py
    eager       parallelize(model, transport="device", split="heads")
    compiled    the same, with each layer compiled

Times are CPU times of the main thread. The variants take turns in a shuffled order, and a figure is
the lowest decile over all layers and rounds, since other processes only ever add time.

NCCL never makes the host wait. Gloo does, and a wait empties the caches. So in the timed rounds an
all-to-all only clears its result. A last, real round must give the gradients of one process.
"""

import collections
import contextlib
import ctypes
import gc
import itertools
import random
import statistics
import sys
import threading
import time
import warnings
from pathlib import Path
from unittest import mock

import host_ulysses
import torch
import torch.distributed as dist
from host_models import FAMILIES, Llama, use_empty_kernels
from result_rows import TIME_SPREAD, Target, ratio_row, row
from torch import nn

import seqsync.torch
from seqsync._session import Session

TOKENS_PER_RANK = 32
WARM_UP_STEPS = 4
GRADIENT_ERROR_MAX = 1e-4
_M_TRIM_THRESHOLD = -1  # of mallopt(3)
# For each ratio of times, its goal and the figures that have been reached.
TARGETS = {
    "eager backward": (2.0, {"Llama": 2.42, "Wan": 1.92}),
    "compiled layer": (1.3, {"Llama": 1.59, "Wan": 1.42}),
    "compiled step": (1.5, {"Llama": 1.95, "Wan": 1.78}),
    "new batch": (1.1, {"Llama": 1.12, "Wan": 1.08}),
}
ROUND_TRIP_TARGETS = {"Llama": 12, "Wan": Target(12, reached=10)}

# The functions of the C library that wait for the daemon or for other ranks.
BLOCKING_CALLS = {
    "all_gather",
    "all_reduce_among",
    "all_to_all",
    "barrier_among",
    "broadcast",
    "reduce_scatter",
    "step_begin",
    "step_commit",
}


class SkippedAllToAll:
    """Takes the arguments of a backend's all-to-all, and stands for its finished work."""

    def __init__(self, _group, result, *_arguments):
        result.zero_()

    def wait(self, *_timeout):
        return True

    def is_completed(self):
        return True

    def get_future(self):
        return self

    def add_done_callback(self, callback):
        callback(self)


@contextlib.contextmanager
def without_traffic():
    owners = dist.ProcessGroup, dist.ProcessGroupGloo
    with contextlib.ExitStack() as patches, warnings.catch_warnings():
        # An output that is gathered by an all-to-all now differs between the ranks.
        warnings.filterwarnings("ignore", ".* compute different losses")
        for owner, name in itertools.product(owners, ("alltoall_base", "all_to_all_single")):
            if hasattr(owner, name):
                patches.enter_context(
                    mock.patch.object(owner, name, lambda *given: SkippedAllToAll(*given))
                )
        yield


class Variant:
    """One way to run a model. `times` has a list of milliseconds for each round."""

    def __init__(self, family, name, layers, backend=None):
        self.family = family
        self.name = name
        self.times = collections.defaultdict(list)
        torch.manual_seed(0)
        self.model = family.build(layers, ranks=seqsync.torch.world_size())
        if name in ("eager", "compiled"):
            seqsync.torch.parallelize(self.model, transport="device", split="heads")
        if name == "compiled":
            for layer in family.layers(self.model):
                layer.compile(fullgraph=True, backend=backend)

    def step(self, batch):
        """Runs both passes, and returns their milliseconds."""
        self.model.zero_grad()
        start = time.thread_time()
        if self.name == "plain":
            host_ulysses.loss_share(self.family, self.model, batch).backward()
        elif self.name == "Ulysses":
            with host_ulysses.attention_across_ranks():
                host_ulysses.loss_share(self.family, self.model, batch).backward()
            host_ulysses.add_gradients(self.model)
        else:
            self.family.loss(self.model(**batch)).backward()
        return 1e3 * (time.thread_time() - start)

    def _around_layers(self, call):
        """Hooks would be compiled with the layer."""
        return mock.patch.object(type(self.family.layers(self.model)[0]), "__call__", call)

    def timed_step(self, batch):
        forward = []
        reached = []  # when the backward pass has come to each layer

        def timed_call(*args, **kwargs):
            start = time.thread_time()
            output = nn.Module.__call__(*args, **kwargs)
            forward.append(1e3 * (time.thread_time() - start))
            output.grad_fn.register_prehook(lambda _: reached.append(1e3 * time.thread_time()))
            return output

        with self._around_layers(timed_call):
            self.times["step"].append([self.step(batch)])
        backward = [end - start for start, end in itertools.pairwise(reached)]
        both = [a + b for a, b in zip(reversed(forward), backward, strict=False)]
        self.times["forward"].append(forward)
        self.times["backward"].append(backward)
        self.times["both"].append(both)

    def python_calls(self, batch):
        """Runs a step, and returns the median calls of Python functions in each pass of a layer."""
        count = 0
        forward = []
        reached = []

        def profile(_frame, event, _argument):
            nonlocal count
            count += event == "call"

        def counted_call(*args, **kwargs):
            start = count
            output = nn.Module.__call__(*args, **kwargs)
            forward.append(count - start)
            output.grad_fn.register_prehook(lambda _: reached.append(count))
            return output

        with self._around_layers(counted_call):
            sys.setprofile(profile)
            self.step(batch)
            sys.setprofile(None)
        backward = [end - start for start, end in itertools.pairwise(reached)]
        return {"forward": statistics.median(forward), "backward": statistics.median(backward)}


def lowest_decile(rounds):
    values = sorted(itertools.chain(*rounds))
    return values[len(values) // 10]


def target_of(ratio, family):
    goal, reached = TARGETS[ratio]
    return Target(goal, reached[family.__name__], TIME_SPREAD)


def time_row(name, variant, what):
    rounds = variant.times[what]
    return row(name, list(map(min, rounds)), "ms", value=lowest_decile(rounds))


def relative_row(name, variant, reference, what, target=None):
    mine = variant.times[what]
    theirs = reference.times[what]
    ratios = [min(a) / min(b) for a, b in zip(mine, theirs, strict=True)]
    return row(name, ratios, "ratio", target, lowest_decile(mine) / lowest_decile(theirs))


def take_turns(variants, batch, rounds):
    for variant in variants:
        for _ in range(WARM_UP_STEPS):
            variant.step(batch)
    with without_traffic():
        for number in range(rounds):
            gc.collect(1)
            for variant in random.Random(number).sample(variants, len(variants)):
                variant.timed_step(batch)


def flat_gradients(model):
    return torch.cat([parameter.grad.flatten() for parameter in model.parameters()])


def check_gradients(variants, plain, batch):
    plain.model.zero_grad()
    plain.family.loss(plain.model(**batch)).backward()
    expected = flat_gradients(plain.model)
    for variant in variants:
        variant.step(batch)
        error = (flat_gradients(variant.model) - expected).abs().max() / expected.abs().max()
        if not error <= GRADIENT_ERROR_MAX:
            name = f"{plain.family.__name__}, {variant.name}"
            sys.exit(f"{name}: the gradients are off by {error:.1e}")


def new_batch_row(variant, rounds):
    """Each batch runs twice. Wan has no packing, so its clips get new lengths."""
    family = variant.family
    new = []
    known = []
    with without_traffic():
        for number in range(WARM_UP_STEPS + rounds):
            batch = family.batch(0 if family is Llama else number)
            new.append(variant.step(batch))
            known.append(variant.step(batch))
    what = "packing" if family is Llama else "length"
    name = f"{family.__name__}: {variant.name} step, new {what} / known {what}"
    return ratio_row(
        name, new[WARM_UP_STEPS:], known[WARM_UP_STEPS:], target_of("new batch", family)
    )


def family_rows(family, modes, args):
    title = family.__name__
    names = ["plain", "Ulysses", *modes]
    variants = [Variant(family, name, args.layers, args.backend) for name in names]
    plain, ulysses, eager = variants[:3]
    batch = family.sample(TOKENS_PER_RANK * dist.get_world_size())
    take_turns(variants, batch, args.rounds)
    # Inductor's kernels are empty here. The part `step` checks the gradients of real ones.
    check_gradients(variants[1:3] if args.backend == "inductor" else variants[1:], plain, batch)

    for what in ("forward", "backward"):
        yield time_row(f"{title}: plain layer, {what}", plain, what)
        for variant in variants[1:]:
            name = f"{title}: {variant.name} layer / plain, {what}"
            has_target = (variant, what) == (eager, "backward")
            target = target_of("eager backward", family) if has_target else None
            yield relative_row(name, variant, plain, what, target)
    for variant in variants[2:]:
        is_compiled = variant is not eager
        name = f"{title}: {variant.name} layer / Ulysses, both passes"
        target = target_of("compiled layer", family) if is_compiled else None
        yield relative_row(name, variant, ulysses, "both", target)
        name = f"{title}: {variant.name} step of {args.layers} layers / Ulysses"
        target = target_of("compiled step", family) if is_compiled else None
        yield relative_row(name, variant, ulysses, "step", target)
    for variant in variants if args.calls else ():
        for what, count in variant.python_calls(batch).items():
            yield row(
                f"{title}: Python calls of the {variant.name} layer, {what}", [count], "calls"
            )
    yield new_batch_row(variants[-1], args.rounds)


def rows(modes, args):
    """Returns the rows of the part `device`."""
    use_empty_kernels()
    # As CUDA's allocator does, malloc keeps the memory that was freed.
    ctypes.CDLL(None).mallopt(_M_TRIM_THRESHOLD, 1 << 30)
    _, folder = args.worker
    rank = seqsync.torch.rank()
    size = seqsync.torch.world_size()
    store = dist.FileStore(str(Path(folder, "store")), size)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
    for name in args.family or FAMILIES:
        yield from family_rows(FAMILIES[name], modes, args)
    dist.destroy_process_group()


def round_trips(variant, batch):
    """Runs a step, and returns how often it waits in the C library. Other threads may wait."""
    count = 0
    call = Session.call

    def counted_call(session, name, *arguments):
        nonlocal count
        count += name in BLOCKING_CALLS and threading.current_thread() is threading.main_thread()
        return call(session, name, *arguments)

    with mock.patch.object(Session, "call", counted_call):
        variant.step(batch)
    return count


def round_trip_rows(_modes, args):
    """Returns the rows of the part `round-trips`. The first two steps make additional checks."""
    size = seqsync.torch.world_size()
    for name in args.family or FAMILIES:
        family = FAMILIES[name]
        for layers in (2, 32):
            variant = Variant(family, "eager", layers)
            batch = family.sample(TOKENS_PER_RANK * size)
            counts = [round_trips(variant, batch) for _ in range(3)]
            title = f"{family.__name__}: round trips in a step of {layers} layers on {size} ranks"
            yield row(title, counts[-1:], "waits", ROUND_TRIP_TARGETS[family.__name__])
