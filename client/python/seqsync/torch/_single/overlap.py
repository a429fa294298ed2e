"""Broadcasts a weight while the GPUs still run the operators before it.

The host is ahead of its GPU. So the broadcast goes on a stream of its own, which waits only for the
use of the weight before this one:

    computing:      q = x @ Wq  |  k = x @ Wk  |  v = x @ Wv
    broadcasting:   Wk          |  Wv          |

A helper receives all weights into one buffer, and so needs the memory of only one more.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, TypeVar

import torch
from torch import Tensor

from seqsync.torch._single.process import process
from seqsync.torch._transport.parts import as_bytes

T = TypeVar("T")

MOST_BYTES = 256 << 20  # of a weight, and so of the buffer


class _State:
    may_start: Any = None  # an event of the computing stream
    buffer: Tensor | None = None


@functools.cache
def _stream() -> torch.cuda.Stream:
    return torch.cuda.Stream(process.device)


def allow_next() -> None:
    """Lets the next broadcast start once the GPU has come to this point."""
    _State.may_start = torch.cuda.current_stream().record_event()


def send(memory: Tensor, read: Callable[[], T]) -> T:
    """Sends a flat tensor from the script. Returns `read()`, which runs just before that."""
    result = _early(memory, read)
    allow_next()
    return result


def receive(memory: Tensor) -> None:
    data = as_bytes(memory)
    if _State.buffer is None or len(_State.buffer) < len(data):
        _State.buffer = None
        with torch.inference_mode(False):
            _State.buffer = torch.empty(len(data), dtype=torch.uint8, device=data.device)
        allow_next()  # Earlier kernels may still use that memory.
    received = _State.buffer[: len(data)]
    _early(received, lambda: None)
    data.copy_(received)
    allow_next()


def end_pass() -> None:
    _State.buffer = None


def _early(memory: Tensor, read: Callable[[], T]) -> T:
    _stream().wait_event(_State.may_start)
    with torch.cuda.stream(_stream()):
        result = read()
        process.group.transport.broadcast_as_ordered(memory)
    torch.cuda.current_stream().wait_stream(_stream())
    return result
