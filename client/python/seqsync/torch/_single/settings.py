"""Reads all that changes an operator besides its arguments, and applies it in a helper."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from seqsync._launching.gpus import VISIBLE
from seqsync.torch._core import streams
from seqsync.torch._core.gpu import unlike_gpus
from seqsync.torch._internals import compat
from seqsync.torch._single.process import process

_DEVICES = "cpu", "cuda"
_NOTHING = contextlib.nullcontext()


def _of_device(read: Any, write: Any, kind: str) -> tuple[Any, Any]:
    return functools.partial(read, kind), functools.partial(write, kind)


# Each has its getter and its setter. They are read for every order.
_SWITCHES = [
    (torch.is_grad_enabled, torch.set_grad_enabled),
    *(_of_device(torch.is_autocast_enabled, torch.set_autocast_enabled, x) for x in _DEVICES),
    *(_of_device(torch.get_autocast_dtype, torch.set_autocast_dtype, x) for x in _DEVICES),
    (torch.get_default_dtype, torch.set_default_dtype),
]


class OrderModes(NamedTuple):
    """Describes the surroundings of an order in the script."""

    call: int | None = None  # the number of the running call
    in_checkpoint: bool = False
    saving: int | None = None  # the number of the checkpoint whose hooks get the saved tensors
    offloads: bool = False  # the script's hooks move the saved tensors to the host
    is_inference: bool = False
    switches: tuple[Any, ...] = ()


def switches() -> tuple[Any, ...]:
    return tuple([read() for read, _ in _SWITCHES])


def switch(values: tuple[Any, ...]) -> None:
    for (read, write), value in zip(_SWITCHES, values, strict=True):
        if read() != value:
            write(value)


def random_states() -> list[bytes]:
    """The script's own code draws too, so a helper needs its streams for each random operator."""
    with compat.without_modes():
        return [x.numpy().tobytes() for x in streams.torch_states(process.device)]


def drawing_from(states: list[bytes] | None) -> contextlib.AbstractContextManager[None]:
    """Has all ranks draw the script's numbers, if the order has brought its `states`."""
    if states is None:
        return _NOTHING
    if not process.helpers:
        tensors = [torch.frombuffer(bytearray(x), dtype=torch.uint8) for x in states]
        streams.restore_torch(process.device, tensors)
    return unlike_gpus.shared_draws(process.group, process.device)


def adopt_environment(environment: dict[str, str]) -> None:
    """Gives a helper the script's variables, which a library's kernel may read."""
    wanted = environment | {VISIBLE: os.environ[VISIBLE]}
    for name in os.environ.keys() - wanted.keys():
        del os.environ[name]
    os.environ.update(wanted)


@contextlib.contextmanager
def sharing_cores() -> Iterator[None]:
    """Leaves the script its share of the cores, if the ranks compute on those."""
    present = torch.get_num_threads()
    share = threads_of_rank()
    if share == present:
        yield
        return
    torch.set_num_threads(share)
    try:
        yield
    finally:
        torch.set_num_threads(present)


def threads_of_rank() -> int:
    if process.device.type == "cuda":
        return torch.get_num_threads()
    share = len(os.sched_getaffinity(0)) // process.script.size
    return max(min(torch.get_num_threads(), share), 1)
