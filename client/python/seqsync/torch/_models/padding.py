"""Decides whether a split call skips the padding of its batch or computes it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.errors import Error, UnsupportedError, warn
from seqsync.torch import _compat
from seqsync.torch._core import streams
from seqsync.torch._models.structure import Inputs
from seqsync.torch._models.wrap import Wrapping
from seqsync.torch._sharded.call import NeedsPadding, SplitCall

_SAVED_ELEMENTS = 1 << 16  # of a buffer; larger ones are mostly constant tables


class Padding:
    """What the earlier calls of one model have shown about their use of padding."""

    def __init__(self) -> None:
        self._readers: set[Any] = set()  # the kinds of call that have read padding
        self._is_always_read = False

    def may_skip(
        self,
        module: nn.Module,
        libraries: list[nn.Module],
        inputs: Inputs,
        previous: SplitCall | None,
    ) -> bool:
        """`libraries` are the models of transformers in `module`."""
        self._is_always_read |= bool(previous and previous.has_missed_padding)
        is_read = self._is_always_read or _kind(module, inputs) in self._readers
        return bool(libraries) and not is_read

    def run(
        self,
        call: SplitCall,
        module: nn.Module,
        libraries: list[nn.Module],
        inputs: Inputs,
        device: torch.device,
        forward: Callable[[], Wrapping],
    ) -> Wrapping:
        """If an operator reads skipped padding, this call and all of its kind compute it."""
        rewind = _snapshot(module, device) if call.skips else None
        while True:
            try:
                return (yield from forward())
            except NeedsPadding as reader:
                if not (call.skips and rewind):
                    raise Error(f"{reader} reads padding that another model has skipped") from None
                call.skips = False
                self._readers.add(_kind(module, inputs))
                call.flops.clear()
                rewind()
                if call.has_hooks or module not in libraries:
                    warn(
                        f"{reader} reads padded positions, so they are computed from now on; this "
                        "one forward pass has started again, so some of its code has run twice"
                    )


def _kind(module: nn.Module, inputs: Inputs) -> tuple[Any, ...]:
    return type(module), module.training, *(k for k, x in inputs.items() if x is not None)


def _snapshot(model: nn.Module, device: torch.device) -> Callable[[], None]:
    """A function that undoes what a forward pass does to random streams and buffers."""
    rewind_streams = streams.snapshot(device)
    saved = [
        (table, name, x, x.detach().clone() if x.numel() <= _SAVED_ELEMENTS else _compat.version(x))
        for table in (_compat.buffers_of(module) for module in model.modules() if module.training)
        for name, x in table.items()
        if x is not None
    ]

    def rewind() -> None:
        rewind_streams()
        for table, name, x, before in saved:
            table[name] = x
            if isinstance(before, Tensor):
                x.data = before
            elif before != _compat.version(x):
                raise UnsupportedError(
                    "the forward pass reads padded positions after it has changed the buffer "
                    f"{name!r} in place, so it cannot start again to compute them; assign a new "
                    "tensor to the buffer, or change it at the end of the forward pass"
                )

    return rewind
