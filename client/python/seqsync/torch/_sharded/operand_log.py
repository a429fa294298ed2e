"""Records what a call's operators get besides sharded tensors.

    x = x * SETTINGS["strength"] + self.table[:length]    # a number, and a plain tensor

Each rank takes these from its own process. `_split/turns/operands.py` compares the
ranks' logs. A sharded operand needs no entry, since it follows from earlier ones.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from types import CodeType, FrameType
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor, nn

from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import running
from seqsync.torch._transport.memory import StartedChecksum, start_checksum

T = TypeVar("T")

FOLDED = 1021  # elements that stand for a larger tensor; a prime, so that rows do not line up
_NUMBERS = bool, int, float, complex, torch.dtype
# These read no values of their other operands, and may name this rank's device.
_CONVERSIONS = frozenset("to cuda type type_as view_as reshape_as expand_as".split())
# Between the line that calls an operator and `OperandLog.run`, frames come from these modules.
_PASSING = (
    *("torch.", "seqsync._patches", "seqsync.torch._sharded.dispatch"),
    *("seqsync.torch._sharded.tensor", "seqsync.torch._sharded.interop.custom"),
    *("seqsync.torch._sharded.interop.functions", "seqsync.torch._sharded.interop.xformers"),
    *("seqsync.torch._sharded.reporting.observer", "seqsync.torch._sharded.operand_log"),
)


class LoggedOperator(NamedTuple):
    """One operator."""

    name: str
    file: str
    line: int
    numbers: list[object]  # also options and shapes
    tensors: list[int]  # their positions in `OperandLog.summaries`


class OperandLog:
    """The operators of one forward pass."""

    def __init__(self) -> None:
        self.entries: list[LoggedOperator] = []
        self.summaries: list[Tensor | StartedChecksum] = []  # the former for floats
        self.weights: set[int] = set()  # the ids of the parameters among the operands
        self.has_16_bits = False
        self.has_tensor_hooks = False  # the model has registered one
        self._positions: dict[int, tuple[weakref.ref[Tensor], int, int]] = {}  # by a tensor's id

    def run(self, name: str, operands: Iterable[object], compute: Callable[[], T]) -> T:
        """Records an operator of the model, but not those that its rule runs on this rank."""
        frame = _caller()
        if not _is_in_seqsync(frame):
            self.add(name, () if name in _CONVERSIONS else operands, frame)
        return paused(compute)

    def add(self, name: str, operands: Iterable[object], frame: FrameType | None = None) -> None:
        hook = running.script_hook
        if hook is not None and not hook.is_common:  # other ranks do not have it
            return
        frame = frame or _caller(skips_seqsync=True)
        entry = LoggedOperator(name, frame.f_code.co_filename, frame.f_lineno, [], [])
        self._describe(operands, entry)
        self.entries.append(entry)

    def add_outputs(self, model_name: str, tensors: list[Tensor], line: str) -> None:
        file, _, number = line.rpartition(":")
        entry = LoggedOperator(f"the output of {model_name}", file, int(number), [], [])
        self._describe(tensors, entry)
        self.entries.append(entry)

    def _describe(self, values: Iterable[Any], entry: LoggedOperator) -> None:
        for x in values:
            kind = type(x)
            if kind is Tensor:
                self._describe_tensor(x, entry)
            elif kind is nn.Parameter:
                self.weights.add(id(x))
            elif kind in _NUMBERS or (kind is str and not x.startswith("cuda")):
                entry.numbers.append(x)
            elif kind is tuple or kind is list:
                self._describe(x, entry)
            elif kind is slice:
                self._describe((x.start, x.stop, x.step), entry)
            elif isinstance(x, float):  # as of NumPy
                entry.numbers.append(float(x))

    def _describe_tensor(self, x: Tensor, entry: LoggedOperator) -> None:
        is_dense = x.layout == torch.strided and not (x.is_nested or x.is_meta or x.is_quantized)
        if not is_dense:
            return
        if isinstance(base := compat.base_of(x), nn.Parameter):  # weights.py compares those
            self.weights.add(id(base))
            return
        reference, writes, position = self._positions.get(id(x), (None, 0, 0))
        if reference is None or reference() is not x or writes != compat.write_count(x):
            position = len(self.summaries)
            self.summaries.append(_summary(x))
            self.has_16_bits |= x.is_floating_point() and x.itemsize == 2
            self._positions[id(x)] = weakref.ref(x), compat.write_count(x), position
        entry.numbers.append(tuple(x.shape))
        entry.tensors.append(position)


class _Active(threading.local):
    log: OperandLog | None = None
    is_paused: bool = False


active = _Active()


@contextlib.contextmanager
def recording(log: OperandLog | None) -> Iterator[None]:
    """Records this thread's operators in `log`, or with None nowhere."""
    outer = active.log
    active.log = log
    try:
        yield
    finally:
        active.log = outer


def current() -> OperandLog | None:
    return None if active.is_paused or compat.in_transform() else active.log


def values_read(args: Sequence[object], kwargs: Mapping[str, object], writes: bool) -> list[object]:
    """Returns the operands without the target, which may have no values yet."""
    return [*args[writes:], *(x for key, x in kwargs.items() if key not in ("out", "device"))]


def paused(compute: Callable[[], T]) -> T:
    was_paused = active.is_paused
    active.is_paused = True
    try:
        return compute()
    finally:
        active.is_paused = was_paused


@compat.unrecorded
def _summary(x: Tensor) -> Tensor | StartedChecksum:
    """Returns a few numbers that change with `x`. It reads `x` once, and waits for no GPU."""
    unexpanded = tuple(slice(None) if stride else slice(1) for stride in x.stride())
    x = x.detach()[unexpanded] if 0 in x.stride() else x.detach()
    if x.is_complex():
        x = torch.view_as_real(x.resolve_conj())
    if not x.is_floating_point() or x.itemsize == 1:
        return start_checksum(x)
    flat = x.reshape(-1)
    if len(flat) <= 2 * FOLDED:
        return flat.clone()
    end = len(flat) - len(flat) % FOLDED
    with torch.autocast(x.device.type, enabled=False):
        return torch.cat([flat[:end].view(-1, FOLDED).sum(0), flat[end:]])


def _caller(skips_seqsync: bool = False) -> FrameType:
    frame = sys._getframe(1)
    while frame.f_back and (
        _only_passes(frame.f_code, frame.f_globals.get("__name__"))
        or (skips_seqsync and _is_in_seqsync(frame))
    ):
        frame = frame.f_back
    return frame


@functools.lru_cache(4096)
def _only_passes(_: CodeType, module_name: object) -> bool:
    return str(module_name).startswith(_PASSING)


def _is_in_seqsync(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("seqsync.")
