"""Runs a function on all ranks, and hands its results to the script.

    y = order(function, x, weight)      # nobody waits for an answer

`function` belongs to seqsync. It ends in `publish`, which numbers its sharded results.
"""

from __future__ import annotations

import contextlib
import functools
import pickle
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor

from seqsync.errors import Error
from seqsync.torch._core.out_of_memory import is_out_of_memory
from seqsync.torch._internals import compat
from seqsync.torch._models.call.outputs import WHOLE_BYTES
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.operators import each_tensor, replace_tensors, tensors_in
from seqsync.torch._sharded.tensor import Sharded, from_local, full_tensor, is_split, is_tracked
from seqsync.torch._single import backward, messages, operands, patches
from seqsync.torch._single.arguments import OrderPickler
from seqsync.torch._single.helper import FAILURE_SECONDS
from seqsync.torch._single.messages import MessageKind, thread
from seqsync.torch._single.process import (
    UnsendableError,
    has_number,
    lock,
    number_of,
    process,
    register,
)

T = TypeVar("T")

_PRIME = (1 << 61) - 1


def order(
    function: Callable[..., T],
    *arguments: Any,
    reads_kernels: bool = True,
    is_operator: bool = True,
    offloads: bool = False,
) -> T:
    """Returns the script's result, or raises `UnsendableError` before anything has run.

    Without `is_operator`, a checkpoint does not see what the function saves.
    """
    if compat.has_modes():  # which would see only the script's shard
        with compat.without_modes():
            options = {"reads_kernels": reads_kernels, "is_operator": is_operator}
            return order(function, *arguments, **options, offloads=offloads)
    with lock:
        if backward.thread.present and compat.in_backward():
            backward.begin()
        checkpoint = thread.checkpoint
        if not (checkpoint and is_operator and checkpoint.is_saving()):
            checkpoint = None
        saving = checkpoint and number_of(checkpoint.shared())
        offloads = offloads or (torch.is_grad_enabled() and patches.offloads())
        data, transfers = _pickle(function, arguments)
        saved = checkpoint and checkpoint.count_saved()
        was_told, compat.told.in_checkpoint = compat.told.in_checkpoint, thread.in_checkpoint
        try:
            messages.send(MessageKind.ORDER, data, saving, offloads, reads_kernels)
            process.orders += 1
            result: T = messages.on_all_ranks(running.call, _run, function, arguments, transfers)
            is_outside_passes = not (running.call or backward.thread.present)
            if is_outside_passes and Tensor in map(type, tensors_in([result], [])):
                backward.wait_for_gpu()  # A helper's death would leave wrong values in it.
            return result
        except compat.StopRecomputation as stop:
            if not (checkpoint and checkpoint.ends_in_order):
                messages.give_up(stop)
            raise
        except BaseException as error:
            if not _have_all_failed(error):
                messages.give_up(error)
            raise
        finally:
            compat.told.in_checkpoint = was_told
            if checkpoint:
                checkpoint.after_order(saved)


def _pickle(function: object, arguments: tuple[Any, ...]) -> tuple[bytes, list[Any]]:
    pickler = OrderPickler()
    try:
        data = pickler.dumps((function, arguments))
    except (pickle.PicklingError, TypeError) as error:
        raise UnsendableError(f"an argument cannot be sent to the helpers ({error})") from None
    if pickler.gradients:
        replaced = set(map(id, tensors_in(arguments, [])))
        if any(x.requires_grad and id(x) not in replaced for x, _ in pickler.transfers):
            raise UnsendableError("a tensor inside one of its arguments needs a gradient")
    return data, pickler.transfers


def _run(function: Callable[..., T], arguments: Any, transfers: list[Any]) -> T:
    if transfers:
        arguments = replace_tensors(arguments, {id(x): transfer() for x, transfer in transfers})
    return function(*arguments)


def _have_all_failed(error: BaseException) -> bool:
    """The helpers go on after an error that all ranks have met, as for wrong shapes."""
    if not isinstance(error, Exception) or isinstance(error, Error) or is_out_of_memory(error):
        return False
    helpers = process.script
    if helpers.loss:
        return False
    # If only the script has failed, the helpers end, but the cause is still this error.
    with contextlib.suppress(Error):
        messages.send(MessageKind.FAILED, b"")
        if {*helpers.answers(FAILURE_SECONDS)} == {type(error).__name__}:
            return True
    cause = f"a split call was ended by {type(error).__name__}"
    helpers.give_up(cause)
    helpers.loss = cause  # A helper's own end is only a consequence.
    raise error


def publish(result: T, given: Sequence[Tensor] = ()) -> T:
    """Returns what the script gets for the `result` of an order with the `given` operands."""
    operands.send_again_before(result if result is not None else list(given[:1]))
    published: T = each_tensor(result, functools.partial(_publish, given))
    return published


def _publish(given: Sequence[Tensor], y: Tensor) -> Tensor:
    """A whole result becomes a plain tensor, unless a write to it must reach a sharded one."""
    if type(y) is Sharded:
        if has_number(y):
            return y
        if is_split(y):
            layout = process.layouts, *y.axes, *y.placement.layout.counts
            process.layouts = hash(layout) % _PRIME
        if (is_tracked(y) or y.compute) and not _ends_split(given, y):
            return register(y)
        y = full_tensor(y)
    for x in given:
        if type(x) is Sharded and not is_tracked(x) and _is_alias(x, y):
            return register(from_local(x.call, y))
    return operands.leave(y)


def _ends_split(given: Sequence[Tensor], y: Sharded) -> bool:
    """After a call, a small result is gathered. Sharded values would otherwise spread."""
    if running.call or not given or compat.told.in_checkpoint or compat.in_backward():
        return False
    if any(type(x) is Sharded and x.retained is y for x in given):  # The script may write to it.
        return False
    return not (y.steps or y.head or y.compute) and y.numel() * y.dtype.itemsize <= WHOLE_BYTES


def _is_alias(x: Sharded, y: Tensor) -> bool:
    return has_number(x) and y.layout == torch.strided and compat.is_alias(x.local, y)
