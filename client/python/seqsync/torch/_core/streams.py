"""Random streams that replace the global ones for the duration of a block."""

from __future__ import annotations

import contextlib
import random
import sys
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import checksum


def states(device: torch.device) -> list[Tensor]:
    """Those of the generators of the CPU and of `device`."""
    others = [] if device.type == "cpu" else [torch.get_device_module(device).get_rng_state(device)]
    return [torch.get_rng_state(), *others]


def restore(device: torch.device, saved: list[Tensor]) -> None:
    torch.set_rng_state(saved[0])
    for state in saved[1:]:
        torch.get_device_module(device).set_rng_state(state, device)


def snapshot(device: torch.device) -> Callable[[], None]:
    """A function that puts the streams of torch, `random` and NumPy back."""
    numpy: Any = sys.modules.get("numpy.random")
    saved = states(device), random.getstate(), numpy and numpy.get_state()

    def rewind() -> None:
        restore(device, saved[0])
        random.setstate(saved[1])
        if numpy:
            numpy.set_state(saved[2])

    return rewind


@contextlib.contextmanager
def seeded(device: torch.device, *numbers: int) -> Iterator[list[bool]]:
    """A stream that follows from `numbers`. After the block, the list tells if it was used."""
    seed, saved, drew = zlib.crc32(repr(numbers).encode()), states(device), [False]
    kinds = [torch.device("cpu"), device][: len(saved)]
    restore(device, first := [torch.Generator(x).manual_seed(seed).get_state() for x in kinds])
    try:
        yield drew
        drew[0] = not all(map(torch.equal, first, states(device)))
    finally:
        restore(device, saved)


@contextlib.contextmanager
def common(group: Group, device: torch.device) -> Iterator[None]:
    """Makes the streams of torch, `random` and NumPy equal on all ranks. Collective.

    A stream that is equal already stays as it is. Any other is replaced by one that follows from
    rank 0's, and advances by one number if that was used.
    """
    numpy: Any = sys.modules.get("numpy.random")
    of_numpy = zlib.crc32(repr(_numbers(numpy.get_state())).encode()) if numpy else 0
    mine = sum(map(checksum, states(device))), hash(random.getstate()[1]), of_numpy
    seeds = list(zip(*group.numbers(*mine), strict=True))
    differs = [len(set(each)) > 1 for each in seeds]
    with contextlib.ExitStack() as stack:
        if differs[1]:
            stack.enter_context(_replaced(random, random.getstate, random.setstate, seeds[1][0]))
        if differs[2] and numpy:
            stack.enter_context(_replaced(numpy, numpy.get_state, numpy.set_state, seeds[2][0]))
        drew = stack.enter_context(seeded(device, seeds[0][0])) if differs[0] else [False]
        yield
    if drew[0]:
        torch.rand((), device="cpu")


def _numbers(state: Any) -> list[Any]:
    return [zlib.crc32(x) if hasattr(x, "tobytes") else x for x in state]


@contextlib.contextmanager
def _replaced(source: Any, get: Any, put: Any, seed: int) -> Iterator[None]:
    saved = get()
    source.seed(seed % (1 << 32))
    first = _numbers(get())
    try:
        yield
    finally:
        drew = _numbers(get()) != first
        put(saved)
        if drew:
            source.random()
