"""Refuses a write that PyTorch has not counted, to a tensor that a backward pass may read.

    y = model(x)
    x.data.mul_(2)          # in one process, the gradients now follow from the new values

A split call has saved shards and copies, which such a write does not reach.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._sharded import operand_log
from seqsync.torch._transport.memory import Download
from seqsync.torch._transport.parts import as_bytes, dense_words

_COPIED_BYTES = 1 << 20  # A larger tensor is summed up, and is not kept alive.
# The nodes of views, and of the operators with which seqsync gathers an output
_MOVES = re.compile(
    "(Alias|AsStrided|Cat|Clone|Expand|Index|Permute|Select|Slice|Split|Squeeze|Transpose|TBack"
    "|UnsafeView|Unsqueeze|View)"
)


class _Watched(NamedTuple):
    tensor: Callable[[], Tensor | None]
    stamp: tuple[int, int]
    values: Tensor


class UnseenWrites:
    """Watches plain `tensors` from the end of a call to the beginning of its backward pass."""

    @compat.unrecorded
    def __init__(self, tensors: Iterable[Tensor] = ()) -> None:
        self._watched = [_watch(x) for x in tensors if _can_watch(x)]
        self._flags: list[tuple[torch.Size, Tensor | Download]] = []

    @compat.unrecorded
    def compare(self) -> None:
        """Reads the tensors again, without a wait for the GPU. Later calls do nothing."""
        watched, self._watched = self._watched, []
        for reference, stamp, before in watched:
            x = reference()
            if x is not None and _stamp(x) == stamp:  # PyTorch itself refuses a counted write.
                flag = (_values(x) != before).any()
                self._flags.append((x.shape, Download(flag) if flag.is_cuda else flag))

    def check(self, call_line: str) -> None:
        """Raises if `compare` has found a change. The GPU is past that work by now."""
        flags, self._flags = self._flags, []
        for shape, flag in flags:
            if flag.wait() if isinstance(flag, Download) else flag:
                raise UnsupportedError(
                    f"since the call at {call_line}, a tensor of shape {tuple(shape)} that its "
                    "backward pass may read has changed through .data, NumPy or an extension; "
                    "change a clone, or change it after backward()"
                )


def is_saved_result(x: Tensor) -> bool:
    """Returns whether the operator that has made `x` needs it for its gradient, as tanh does."""
    with compat.without_subclasses():
        pending: list[Any] = [x.grad_fn]
    seen = set()
    while pending:
        node = pending.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        kind = type(node)
        is_custom = isinstance(node, BackwardCFunction)
        if kind.__name__ == "LinearMapBackward" or (not is_custom and _MOVES.match(kind.__name__)):
            pending += [earlier for earlier, _ in node.next_functions]
        elif compat.saves_result(node) or (is_custom and x.ndim):
            return True
    return False


def _can_watch(x: Tensor) -> bool:
    is_dense = type(x) is Tensor and x.layout == torch.strided
    return is_dense and not (x.is_nested or x.is_meta or x.is_quantized or x.is_inference())


def _watch(x: Tensor) -> _Watched:
    values = _values(x).clone()
    if x.untyped_storage().nbytes() > _COPIED_BYTES:
        return _Watched(weakref.ref(x), _stamp(x), values)
    alias = x.detach()  # The script may drop `x`, which only the graph of one process would keep.
    return _Watched(lambda: alias, _stamp(x), values)


def _stamp(x: Tensor) -> tuple[int, int]:
    return compat.write_count(x), x.data_ptr()


def _values(x: Tensor) -> Tensor:
    """Returns bytes that change with `x`."""
    values = x.detach() if x.nbytes <= _COPIED_BYTES else operand_log.summary(x)
    if not isinstance(values, Tensor):
        values = torch.stack([torch.as_tensor(part, device=x.device) for part in values])
    return as_bytes(dense_words(values, values.device))
