"""Records what a step asks of PyTorch's allocator, and asks it again on a GPU of another size."""

import collections
import concurrent.futures
import contextlib
import itertools
import multiprocessing
import os
from typing import NamedTuple

import mock_gpu
import torch

EVENTS_MAX = 1 << 24
PRECISION = 1.01
DEADLINE_SECONDS = 600


class Event(NamedTuple):
    address: int
    bytes: int  # negative if they are freed
    stream: int


EMPTY_CACHE = Event(0, 0, 0)


def live_bytes():
    return torch.cuda.memory_stats()["requested_bytes.all.current"]


@contextlib.contextmanager
def recording():
    """After the block, the result has the events of the tensors that it has allocated.

    The GPU must have room, so that the cache is emptied only where the program asks for it.
    """
    torch.cuda.memory._record_memory_history(
        context=None, max_entries=EVENTS_MAX, clear_history=True
    )
    yield (events := [])
    trace = torch.cuda.memory._snapshot()["device_traces"][torch.cuda.current_device()]
    torch.cuda.memory._record_memory_history(None)
    assert len(trace) < EVENTS_MAX
    live = set()
    for each in trace:
        if each["action"] == "alloc":
            live.add(each["addr"])
            events.append(Event(each["addr"], each["size"], each["stream"]))
        elif each["action"] == "free_requested" and each["addr"] in live:
            live.remove(each["addr"])
            events.append(Event(each["addr"], -each["size"], each["stream"]))
        elif each["action"] == "segment_free":
            events.append(EMPTY_CACHE)


def at_peak(events):
    """Returns the sizes that are live when their sum is largest, in descending order."""
    sums = list(itertools.accumulate(each.bytes for each in events))
    latest = {each.address: each.bytes for each in events[: sums.index(max(sums)) + 1]}
    return sorted((size for size in latest.values() if size > 0), reverse=True)


def least_memory(events, is_expandable):
    """Returns the bytes that the allocator must be able to reserve for these events.

    It gives its cache back before it fails, so with more room it would reserve more than it needs.
    """
    options = {"PYTORCH_CUDA_ALLOC_CONF": f"expandable_segments:{is_expandable}"}

    def fits(size):
        return _in_new_process(_fits, events, options | mock_gpu.settings(memory_mib=size // 2**20))

    low = sum(at_peak(events))
    growth = PRECISION**2 if is_expandable else PRECISION**16
    while not fits(high := low * growth):
        low = high
    while high > low * PRECISION:
        middle = (low + high) / 2
        low, high = (low, middle) if fits(middle) else (middle, high)
    return high


def pinned_bytes(sizes):
    """Returns what PyTorch pins for tensors of these sizes."""
    return _in_new_process(_pin, sizes, {})


def _in_new_process(function, argument, variables):
    variables = variables | mock_gpu.settings(without_values=True)
    context = multiprocessing.get_context("fork")
    with concurrent.futures.ProcessPoolExecutor(1, context, _set_up, (variables,)) as process:
        return process.submit(function, argument).result(DEADLINE_SECONDS)


def _set_up(variables):
    os.environ.update(variables)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # the allocator warns each time that it fails
    # PyTorch has read this one before the fork.
    torch._C._accelerator_setAllocatorSettings(variables.get("PYTORCH_CUDA_ALLOC_CONF", ""))


def _fits(events):
    streams = collections.defaultdict(lambda: torch.cuda.Stream().cuda_stream)
    pointers = {}
    try:
        for address, size, stream in events:
            if size > 0:
                pointers[address] = torch.cuda.caching_allocator_alloc(size, 0, streams[stream])
            elif size < 0:
                torch.cuda.caching_allocator_delete(pointers.pop(address))
            else:
                torch.cuda.empty_cache()
    except torch.OutOfMemoryError:
        return False
    return True


def _pin(sizes):
    _tensors = [torch.empty(size, dtype=torch.uint8, pin_memory=True) for size in sizes]
    return mock_gpu.pinned_peak()
