"""Turns a rank's trace into operations with costs, and extends them to a deeper model."""

import bisect
import collections
import itertools
import os
import statistics
from typing import NamedTuple

import torch

from dry_run import costs
from dry_run.costs import Cost
from seqsync.torch._internals import compat

_MARK_SHAPES = {"forward mark": [1] * 7, "backward mark": [1] * 8}  # of tensors that no model has


class Transfer(NamedTuple):
    kind: str
    meetings: list[tuple]  # it starts when all ranks that name one of these have reached it
    nvlink: float  # bytes, in the busier direction
    network: float


class Operation(NamedTuple):
    host_seconds: float  # since the previous operation
    cost: Cost
    stream: int | None = None  # None if the host does it alone
    # The streams that it waits for, each with the number of its latest launches that may still run.
    lags: tuple[tuple[int, int], ...] = ()
    transfer: Transfer | None = None
    attention: costs.Attention | None = None
    size: int = 0  # the bytes of a transfer or a download
    copy: int = 0  # tells the transfers of repeated layers apart


def mark_layers(blocks):
    """Has a trace show where each block's forward pass ends, and where its backward pass begins."""

    def add_mark(kind):
        torch.empty(_MARK_SHAPES[kind], device="cuda").zero_()

    def after_forward(_block, _inputs, output):
        if not compat.in_backward():
            add_mark("forward mark")
            hidden = output[0] if isinstance(output, tuple) else output
            if hidden.grad_fn:
                hidden.grad_fn.register_prehook(lambda _: add_mark("backward mark"))

    for block in blocks:
        block.register_forward_hook(after_forward)


def marks_of(operations):
    """Returns the positions of the marks of all forward passes, and of all backward passes."""
    kinds = [each.cost.kind for each in operations]
    return [[i for i, kind in enumerate(kinds) if kind == wanted] for wanted in _MARK_SHAPES]


def of_trace(launches):
    """The host's times are this machine's CPU times. host.py converts them."""
    ticks = collections.defaultdict(list)  # of each stream's launches so far
    clocks = collections.defaultdict(dict)  # of its latest one
    operations = []
    host_seconds = 0
    for launch in launches:
        operation = _priced(launch, launch.host_seconds - host_seconds)
        host_seconds = launch.host_seconds
        if operation.cost.kind not in ("plan", *_MARK_SHAPES):
            earlier = clocks[launch.stream]
            clock = clocks[launch.stream] = dict(enumerate(launch.clock))
            lags = tuple(
                (stream, len(ticks[stream]) - count)
                for stream, tick in clock.items()
                if tick != earlier.get(stream) and (count := bisect.bisect(ticks[stream], tick))
            )
            operation = operation._replace(stream=launch.stream, lags=lags)
            if launch.stream is not None:
                ticks[launch.stream].append(clock[launch.stream])
        operations.append(operation)
    return operations


def _priced(launch, host_seconds):
    if launch.name == "cudnn_plan":
        return Operation(host_seconds, Cost("plan", costs.PLAN_SECONDS))
    if launch.name == "synchronize":
        return Operation(host_seconds, Cost("wait", 0))
    if launch.name == "nccl":
        transfer = _transfer(launch)
        size = sum(call.bytes for call in launch.calls if call.kind != "receive")
        return Operation(host_seconds, costs.of_transfer(transfer), transfer=transfer, size=size)
    if launch.work:
        attention = costs.Attention.of(launch)
        kernel = launch.name.split("_")[1]
        return Operation(host_seconds, attention.cost(kernel), attention=attention)
    for kind, shape in _MARK_SHAPES.items():
        if launch.operands[0].shape == shape:
            return Operation(host_seconds, Cost(kind, 0))
    cost = costs.of_kernel(launch)
    size = launch.operands[0].bytes if cost.kind == "download" else 0
    return Operation(host_seconds, cost, size=size)


def _transfer(launch):
    rank = int(os.environ["RANK"])
    meetings = []
    for call in launch.calls:
        ends = {"send": (rank, call.peer), "receive": (call.peer, rank)}.get(call.kind)
        meetings.append((call.communicator, ends, call.number))
    kind = launch.calls[0].kind
    if kind in ("send", "receive"):
        # Only an all-to-all has a message from a rank to itself.
        kind = "all-to-all" if any(call.peer == rank for call in launch.calls) else "send/receive"
    return Transfer(kind, meetings, launch.local_bytes, launch.network_bytes)


def extended(operations, depth, layers):
    """Returns the operations of `layers` layers, from those of `depth`.

    Each pass repeats its second layer, since its first also builds plans and fills caches.
    """
    if depth == layers:
        return operations
    forward, backward = marks_of(operations)
    assert depth >= 3 and len(forward) % depth == 0, f"{len(forward)} marks for {depth} layers"
    second_layers = [forward[i : i + 2] for i in range(0, len(forward), depth)]
    second_layers += [backward[i + 1 : i + 3] for i in range(0, len(backward), depth)]
    result = []
    done = 0
    for start, end in sorted(second_layers):
        result += operations[done:end]
        done = end
        layer = operations[start:end]
        for copy in range(1, layers - depth + 1):
            result += [each._replace(copy=copy) if each.transfer else each for each in layer]
    return result + operations[done:]


def with_median_host(by_rank):
    """Gives all ranks the same host's time from mark to mark: the median of theirs.

    They run nearly the same Python, and otherwise the most disturbed one would hold up all others.
    Under DDP, a rank whose batch has had a turn lacks the last pass.
    """
    parts = []
    for operations in by_rank:
        cuts = [0, *sorted(itertools.chain(*marks_of(operations))), len(operations)]
        parts.append([operations[start:end] for start, end in itertools.pairwise(cuts)])
    results = [[] for _ in by_rank]
    for of_ranks in itertools.zip_longest(*parts, fillvalue=()):
        seconds = [sum(each.host_seconds for each in part) for part in of_ranks]
        median = statistics.median(itertools.compress(seconds, of_ranks) if any(of_ranks) else [0])
        for result, part, own in zip(results, of_ranks, seconds, strict=True):
            result += [x._replace(host_seconds=x.host_seconds * median / own) for x in part]
    return results


def without_plans(operations):
    return [each for each in operations if each.cost.kind != "plan"]


def with_kernel(operations, kernel):
    """Returns them as if all attention ran in `kernel`."""
    return [x._replace(cost=x.attention.cost(kernel)) if x.attention else x for x in operations]
