"""Random streams that replace the global ones for the duration of a block.

Whole tensors need the same random numbers on all ranks, and shards need different ones:

    with common(group, device):
        noise = torch.randn_like(whole)
        with seeded(device, draw_seed(device), group.rank):
            shard = F.dropout(shard)
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import importlib
import pickle
import random
import sys
import zlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._core import twister
from seqsync.torch._core.gpu import unlike_gpus
from seqsync.torch._internals import compat
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import checksum

_OFFSET_STEP = 4  # the least by which a GPU's generator advances


def draw_seed(device: torch.device) -> int:
    """Returns one number from the global stream of `device`, without a wait for a GPU.

    Dropout on a GPU must leave the CPU's stream alone, which the ranks may use to shuffle alike.
    """
    if device.type != "cuda":
        return int(torch.randint(1 << 62, (), device="cpu"))
    index = torch.cuda.current_device() if device.index is None else device.index
    generator = torch.cuda.default_generators[index]
    state = generator.initial_seed(), generator.get_offset()
    generator.set_offset(generator.get_offset() + _OFFSET_STEP)
    return int.from_bytes(hashlib.sha256(repr(state).encode()).digest()[:7], "little")


@contextlib.contextmanager
def as_dropout(device: torch.device, elements: int, chance: float) -> Iterator[None]:
    """Surrounds code that draws a seed, where one process draws a mask of so many `elements`.

    It leaves the CPU's stream where that mask does. Ranks with one seed then stay in step, also if
    only some of their batches are split.
    """
    before = torch.get_rng_state() if chance and device.type == "cpu" else None
    yield
    if before is not None:
        _skip_mask(before, elements if chance < 1 else 0)


@compat.unrecorded
def _skip_mask(before: Tensor, elements: int) -> None:
    if not before.equal(torch.get_rng_state()):  # or else the code has declined
        torch.set_rng_state(before)
        twister.skip_dropout(elements)


def torch_states(device: torch.device) -> list[Tensor]:
    """Returns the states of the generators of the CPU and of `device`."""
    return [stream.get() for stream in _torch_streams(device)]


def torch_digests(device: torch.device) -> list[int]:
    """Returns numbers that change whenever torch draws on the CPU or on `device`."""
    return list(map(checksum, torch_states(device)))


def restore_torch(device: torch.device, saved: list[Tensor]) -> None:
    for stream, state in zip(_torch_streams(device), saved, strict=True):
        stream.put(state)


def gpu_in_use(device: torch.device) -> torch.device:
    """Returns the GPU on which a model on `device` may draw, or the CPU if none is in use yet."""
    if not torch.cuda.is_initialized():
        return torch.device("cpu")
    return device if device.type == "cuda" else torch.device("cuda")


def device_of(device: torch.device) -> torch.device:
    """Returns the device on which a model on `device` draws, also if its weights are offloaded."""
    if device.type == "cpu" and torch.cuda.is_initialized():
        return torch.device("cuda", torch.cuda.current_device())
    return device


def load_numpy() -> None:
    """Makes NumPy's stream count from now on. NumPy creates it only when it is first used."""
    importlib.import_module("numpy.random")


def hidden_generators() -> list[Any]:
    """Returns the generators whose methods are the functions of `random` and of `numpy.random`."""
    modules = filter(None, (random, sys.modules.get("numpy.random")))
    return [vars(module)["triangular"].__self__ for module in modules]


class _Stream(NamedTuple):
    """The global generator of one library."""

    get: Callable[[], Any]
    put: Callable[[Any], object]
    advance: Callable[[], object]


class _Replaced(NamedTuple):
    """A stream that has got the state of rank 0."""

    stream: _Stream
    earlier_state: object
    digest: int  # of the new state


@dataclasses.dataclass
class Usage:
    """Tells after a `seeded` block whether it has drawn a number."""

    was_used: bool = False


def _torch_streams(device: torch.device) -> list[_Stream]:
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
    return found


def _streams(device: torch.device) -> list[_Stream]:
    """Returns the streams of torch on the CPU and on `device`, of `random`, and of NumPy."""
    found = [*_torch_streams(device), _Stream(random.getstate, random.setstate, random.random)]
    if numpy := sys.modules.get("numpy.random"):
        get = functools.partial(numpy.get_state, legacy=False)  # which suits every bit generator
        return [*found, _Stream(get, numpy.set_state, numpy.random)]
    # Another rank may have loaded NumPy, and all must have as many streams.
    return [*found, _Stream(lambda: None, lambda _: None, lambda: None)]


def _digest(state: object) -> int:
    if isinstance(state, Tensor):
        return checksum(state)
    return zlib.crc32(pickle.dumps(state))


def are_equal(a: Any, b: Any) -> bool:
    """Returns whether two states of one stream are equal. NumPy's has arrays in a dict."""
    if isinstance(a, dict) and isinstance(b, dict):
        return all(are_equal(value, b.get(key)) for key, value in a.items())
    matches = a == b
    return matches if isinstance(matches, bool) else bool(matches.all())


def get_states(device: torch.device) -> list[Any]:
    """Returns the states of torch on the CPU and on `device`, of `random`, and of NumPy."""
    return [stream.get() for stream in _streams(device)]


def set_states(device: torch.device, states: list[object]) -> None:
    """Takes on the result of `get_states`, which may come from another rank."""
    for stream, state in zip(_streams(device), states, strict=True):
        if state is not None:
            stream.put(state)


def snapshot(device: torch.device) -> Callable[[], None]:
    """Returns a function that puts the streams of torch, `random` and NumPy back."""
    return functools.partial(set_states, device, get_states(device))


@contextlib.contextmanager
def seeded(device: torch.device, *numbers: int) -> Iterator[Usage]:
    """Makes torch draw from a stream that follows from `numbers`, on the CPU and on `device`."""
    seed = zlib.crc32(repr(numbers).encode())
    saved = torch_states(device)
    devices = [torch.device("cpu")]
    if device.type != "cpu":
        devices.append(device)
    initial = [torch.Generator(x).manual_seed(seed).get_state() for x in devices]
    restore_torch(device, initial)
    usage = Usage()
    try:
        with unlike_gpus.own_draws():
            yield usage
        usage.was_used = not all(map(torch.equal, initial, torch_states(device)))
    finally:
        restore_torch(device, saved)


def digests(device: torch.device) -> list[int]:
    """Returns a checksum of the state of each stream."""
    return list(map(_digest, get_states(device)))


def differ(group: Group, device: torch.device) -> bool:
    """Returns whether any rank's streams are not those of rank 0. Collective."""
    return bool(group.compare(streams=digests(device)))


def lend(group: Group, device: torch.device, are_different: bool = False) -> list[_Replaced]:
    """Gives all ranks rank 0's streams of torch, `random` and NumPy. Collective.

    `are_different` says that the ranks have just compared their `digests`, and found that.
    Returns the streams that have changed on this rank.
    """
    streams = _streams(device)
    local_states = [stream.get() for stream in streams]
    local_digests = list(map(_digest, local_states))
    if not (are_different or group.compare(streams=local_digests)):
        return []

    mine = (local_states, local_digests) if group.rank == 0 else None
    first_states, first_digests = group.objects(mine)[0]
    replaced = []
    for i, stream in enumerate(streams):
        if first_digests[i] != local_digests[i] and first_states[i] is not None:
            stream.put(first_states[i])
            replaced.append(_Replaced(stream, local_states[i], first_digests[i]))
    return replaced


@contextlib.contextmanager
def common(group: Group, device: torch.device, are_different: bool | None = None) -> Iterator[None]:
    """All ranks draw from rank 0's streams. Collective.

    Afterwards a rank whose stream differed has its own back, advanced by one number if rank 0's
    was used. `are_different` is the result of comparing the `digests`, if that has just happened.
    """
    lent = [] if are_different is False else lend(group, device, bool(are_different))
    try:
        with unlike_gpus.shared_draws(group, device):
            yield
    finally:
        for stream, earlier_state, digest in lent:
            was_used = _digest(stream.get()) != digest
            stream.put(earlier_state)
            if was_used:
                stream.advance()
