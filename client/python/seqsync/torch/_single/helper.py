"""Obeys the script's messages, in a helper. An error that only a helper meets ends its process."""

from __future__ import annotations

import contextlib
import pickle
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from seqsync.errors import Error
from seqsync.torch._core.out_of_memory import is_out_of_memory
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import running, trusted
from seqsync.torch._single import copies, settings
from seqsync.torch._single.messages import Latest, MessageKind, on_all_ranks
from seqsync.torch._single.process import objects, process

FAILURE_SECONDS = 5.0  # in which the ranks must learn that an order has failed on all of them

_NOTHING = contextlib.nullcontext()


def serve() -> Any:
    """Obeys the script until it calls `release`, and returns that value."""
    with _serving():
        while (released := _serve_one()) is None:
            pass
    return released[0]


def serve_until(is_done: Callable[[], bool]) -> None:
    with _serving():
        while not is_done():
            if _serve_one():
                raise Error("the script has not recomputed a checkpoint that a helper needs")


@contextlib.contextmanager
def _serving() -> Iterator[None]:
    """Gives the code around it its own modes back, since that may be a backward pass."""
    switches = settings.switches()
    was_agreed, running.is_agreed = running.is_agreed, False
    try:
        with trusted():
            yield
    finally:
        running.is_agreed = was_agreed
        settings.switch(switches)


def _receive() -> tuple[int, bytes]:
    assert process.channel
    try:
        kind, modes, kernels, process.next_number, freed, data = process.channel.receive()
    except (EOFError, ConnectionError):
        raise SystemExit from None
    Latest.modes = modes or Latest.modes
    if kernels:
        kernels.apply()
    for number in freed:
        objects.pop(number, None)
    return kind, data


def _serve_one() -> tuple[Any] | None:
    kind, data = _receive()
    if kind == MessageKind.FAILED:
        raise Error("an operator has failed in the script alone")
    modes = Latest.modes
    is_other = modes.is_inference != torch.is_inference_mode_enabled()
    with torch.inference_mode(modes.is_inference) if is_other else _NOTHING:
        settings.switch(modes.switches)
        if kind == MessageKind.ORDER:
            _obey(modes, data)
            return None
        function, arguments = pickle.loads(data)
        if kind == MessageKind.RELEASE:
            return (arguments,)
        result = function(*arguments)
    if kind == MessageKind.ASK:
        _answer(result)
    return None


def _answer(value: object) -> None:
    assert process.channel
    process.channel.send(pickle.dumps(value))


def _obey(modes: settings.OrderModes, data: bytes) -> None:
    def run() -> None:
        function, arguments = pickle.loads(data)  # which receives the plain operands
        function(*arguments)

    process.orders += 1
    call = None if modes.call is None else objects[modes.call]
    was_told, compat.told.in_checkpoint = compat.told.in_checkpoint, modes.in_checkpoint
    try:
        with _saving(modes):
            on_all_ranks(call, run)
    except compat.StopRecomputation:
        pass
    except Exception as error:
        if isinstance(error, Error) or is_out_of_memory(error) or not _has_script_failed():
            raise
        _answer(type(error).__name__)
    finally:
        compat.told.in_checkpoint = was_told


def _saving(modes: settings.OrderModes) -> contextlib.AbstractContextManager[Any]:
    """Returns the hooks on saved tensors that stand for those of the script."""
    if modes.saving is not None:
        hooks: contextlib.AbstractContextManager[Any] = objects[modes.saving].hooks()
        return hooks
    if modes.offloads:
        return torch.autograd.graph.saved_tensors_hooks(_to_host, _from_host)
    return _NOTHING


def _to_host(x: Tensor) -> tuple[Tensor, torch.device]:
    """It copies on CPUs too, since a later broadcast may write to the memory of an operand."""
    if copies.is_kept(x):
        return x.detach(), x.device
    return x.detach().to("cpu", non_blocking=True, copy=True), x.device


def _from_host(packed: tuple[Tensor, torch.device]) -> Tensor:
    x, device = packed
    return x.to(device, non_blocking=True)


def _has_script_failed() -> bool:
    assert process.channel
    process.channel.socket.settimeout(FAILURE_SECONDS)
    try:
        kind, _ = _receive()
    except TimeoutError:
        return False
    process.channel.socket.settimeout(None)
    return kind == MessageKind.FAILED
