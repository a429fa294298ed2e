"""Random streams that replace the global ones for the duration of a block."""

from __future__ import annotations

import contextlib
import pickle
import random
import sys
import zlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import checksum


def _states(device: torch.device) -> list[Tensor]:
    """Those of the generators of the CPU and of `device`."""
    others = [] if device.type == "cpu" else [torch.get_device_module(device).get_rng_state(device)]
    return [torch.get_rng_state(), *others]


def _restore(device: torch.device, saved: list[Tensor]) -> None:
    torch.set_rng_state(saved[0])
    for state in saved[1:]:
        torch.get_device_module(device).set_rng_state(state, device)


class _Stream(NamedTuple):
    get: Callable[[], Any]
    put: Callable[[Any], Any]
    advance: Callable[[], Any]


def _streams(device: torch.device) -> list[_Stream]:
    """Those of torch on the CPU and on `device`, of `random`, and of NumPy if it is loaded."""
    found = [_Stream(torch.get_rng_state, torch.set_rng_state, lambda: torch.rand(1, device="cpu"))]
    if device.type != "cpu":
        module = torch.get_device_module(device)
        found.append(
            _Stream(
                lambda: module.get_rng_state(device),
                lambda state: module.set_rng_state(state, device),
                lambda: torch.rand(1, device=device),
            )
        )
    found.append(_Stream(random.getstate, random.setstate, random.random))
    if numpy := sys.modules.get("numpy.random"):
        return [*found, _Stream(numpy.get_state, numpy.set_state, numpy.random)]
    return [*found, _Stream(lambda: None, lambda _: None, lambda: None)]


def _digest(state: Any) -> int:
    if isinstance(state, Tensor):
        return checksum(state)
    return zlib.crc32(pickle.dumps(state))


def snapshot(device: torch.device) -> Callable[[], None]:
    """A function that puts the streams of torch, `random` and NumPy back."""
    saved = [(stream, stream.get()) for stream in _streams(device)]

    def rewind() -> None:
        for stream, state in saved:
            stream.put(state)

    return rewind


@contextlib.contextmanager
def seeded(device: torch.device, *numbers: int) -> Iterator[list[bool]]:
    """A stream that follows from `numbers`. After the block, the list tells if it was used."""
    seed, saved, drew = zlib.crc32(repr(numbers).encode()), _states(device), [False]
    kinds = [torch.device("cpu"), device][: len(saved)]
    _restore(device, first := [torch.Generator(x).manual_seed(seed).get_state() for x in kinds])
    try:
        yield drew
        drew[0] = not all(map(torch.equal, first, _states(device)))
    finally:
        _restore(device, saved)


def lend(group: Group, device: torch.device) -> list[tuple[_Stream, Any, int]]:
    """Gives all ranks rank 0's streams of torch, `random` and NumPy. Collective.

    Returns those that have changed here, each with its earlier state and the digest of the new one.
    """
    streams = _streams(device)
    mine = [stream.get() for stream in streams]
    digests = group.numbers(*map(_digest, mine))
    lent = []
    if any(each != digests[0] for each in digests):
        first = group.objects(None if group.rank else mine)[0]
        for i, (stream, digest) in enumerate(zip(streams, digests[0], strict=True)):
            if digest != digests[group.rank][i] and first[i] is not None:
                stream.put(first[i])
                lent.append((stream, mine[i], digest))
    return lent


@contextlib.contextmanager
def common(group: Group, device: torch.device) -> Iterator[None]:
    """All ranks draw from rank 0's streams. Collective.

    Afterwards a rank whose stream differed has its own back, advanced by one number if rank 0's
    was used.
    """
    lent = lend(group, device)
    try:
        yield
    finally:
        for stream, own, digest in lent:
            drew = _digest(stream.get()) != digest
            stream.put(own)
            if drew:
                stream.advance()
