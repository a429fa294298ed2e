"""Notices who uses `.data` and `.grad` of a weight, since PyTorch counts no write through them.

    loss = model(batch)
    ema.copy_to(model.parameters())     # the later turns need the weights of the call
    p.grad.data.zero_()                 # would clear the gradients of the earlier turns

The notice comes before the write, so a rank can still let the others go.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import sys
import threading
import weakref
from collections.abc import Iterable, Iterator, Mapping

from torch import Tensor, nn

from seqsync import _patches
from seqsync.errors import UnsupportedError
from seqsync.torch._core.consistency import differences
from seqsync.torch._internals import compat
from seqsync.torch._models.turns import collectives
from seqsync.torch._sharded.call import source_line
from seqsync.torch._split import phases
from seqsync.torch._split.turns import holding


def watch(weights: Iterable[Tensor]) -> None:
    """Patches `.data` and `.grad` of the classes of these weights, once for each class."""
    for kind in set(map(type, weights)) - {Tensor}:
        _watch_class(nn.Parameter if nn.Parameter in kind.__mro__ else kind)


@functools.cache
def _watch_class(kind: type) -> None:
    _patches.weight_attribute(kind, "data", _on_data)
    _patches.weight_attribute(kind, "grad", _on_grad)


def _is_from_script(trusts_frameworks: bool = True) -> bool:
    """Returns whether the line that uses the attribute is the script's.

    DDP, FSDP2 and ZeRO use `.data` and `.grad` to move tensors, and nothing but their module tells
    those uses from the script's. A use that is wrongly taken for the script's costs a replay. If a
    framework changes a value, PyTorch's count of writes shows that, or else operands.py notices
    that the ranks or a repeat compute other numbers.
    """
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__") in (__name__, _patches.__name__):
        frame = frame.f_back
    module_name = str(frame.f_globals.get("__name__"))
    if trusts_frameworks and module_name.startswith(collectives.OF_FRAMEWORKS):
        return False
    return not module_name.startswith(("seqsync.", *compat.COMPILER_MODULES))


# Gradients


class GradientUse:
    """Records the `line` that first uses `.grad` of one of these weights, from now on."""

    def __init__(self, weights: Iterable[Tensor]) -> None:
        self.ids = set(map(id, weights))
        self.line: str | None = None
        _unused_gradients.add(self)


_unused_gradients: weakref.WeakSet[GradientUse] = weakref.WeakSet()


def _on_grad(p: Tensor, _: object, is_assigned: bool) -> None:
    if not _unused_gradients or compat.in_backward() or phases.of_process(*phases.BUSY):
        return
    for use in list(_unused_gradients):
        if id(p) in use.ids and _is_from_script(trusts_frameworks=not is_assigned):
            use.line = source_line()
            _unused_gradients.discard(use)


# Values, between a call and its later passes


class WeightsAtCall:
    """Tells whether the weights, by name, still have the values that a call has had."""

    def __init__(self, weights: Mapping[str, Tensor]) -> None:
        self._weights = weights
        self._names = {id(p): name for name, p in weights.items()}
        self._writes: dict[str, int] = {}
        self._digests: dict[str, int] = {}  # before a use of `.data`
        self._uses: dict[tuple[str, str], Tensor | None] = {}  # what each line has got of it

    def keep_only(self, used: set[int]) -> set[int]:
        """Forgets the frozen weights whose ids are not `used`, and returns their ids."""
        weights = (self._weights[name] for name in self._names.values())
        unused = {id(p) for p in weights if type(p) is nn.Parameter and not p.requires_grad} - used
        self._names = {key: name for key, name in self._names.items() if key not in unused}
        return unused

    def begin(self, excluded: Iterable[str]) -> None:
        """Begins to watch the weights, as the call returns to the script.

        The passes of the call restore the `excluded` weights themselves.
        """
        for name in self._weights.keys() & excluded:
            self._names.pop(id(self._weights[name]), None)
        self._writes = {
            name: compat.write_count(self._weights[name]) for name in self._names.values()
        }
        _thread.waiting_weights.add(self)

    def note_use(self, p: Tensor, data: Tensor, is_assigned: bool) -> None:
        """Lets the other ranks go before a line that may write to `p`, if that is one of them."""
        name = self._names.get(id(p))
        if name is None:
            return
        line = source_line()
        has_written = True if is_assigned else _has_written.get(line)
        if has_written is not False:
            if name not in self._digests:
                self._digests[name] = _digest(p)
            holding.release("a write to a weight" if has_written else None)
        # Last, since the passes of a release would take the line for one that only reads.
        self._uses[name, line] = None if is_assigned else data

    def check(self, call_line: str) -> None:
        """Raises if the script has changed a weight that the coming pass needs."""
        lines = {}
        for (name, line), data in self._uses.items():
            is_written = data is None or compat.write_count(data) > 0
            _has_written[line] = is_written or _has_written.get(line, False)
            if is_written:
                lines[name] = f" at {line}"
        for name, writes in self._writes.items():
            p = self._weights[name]
            is_undone = name not in lines or _digest(p) == self._digests.get(name)
            if compat.write_count(p) != writes or not is_undone:
                raise UnsupportedError(
                    f"the script has changed the weight {name}{lines.get(name, '')}, after the "
                    f"call at {call_line}, and a turn of that call still needs it; change it "
                    "before the call or after backward()"
                )


_has_written: dict[str, bool] = {}  # by a line that uses `.data`; an average only reads it


def _digest(p: Tensor) -> int:
    return differences.digests(differences.parts_by_name({"": p}), in_full=[""])[""]


# Values, during a pass


@dataclasses.dataclass
class DataWrites:
    """Records what the thread of a pass has done with `.data`, by the id of each weight."""

    followed: set[int]
    aliases: dict[int, list[Tensor]] = dataclasses.field(default_factory=dict)
    assigned: set[int] = dataclasses.field(default_factory=set)
    moved: set[int] = dataclasses.field(default_factory=set)  # its memory may hold another now

    def has_written(self, p: Tensor) -> bool:
        is_written = any(map(compat.write_count, self.aliases.get(id(p), ())))
        return (is_written or id(p) in self.assigned) and id(p) not in self.moved

    def note(self, p: Tensor, data: Tensor, is_assigned: bool) -> None:
        if not is_assigned:
            self.aliases.setdefault(id(p), []).append(data)
        elif (p.device, p.dtype, p.shape) != (data.device, data.dtype, data.shape):
            self.moved.add(id(p))
            self.aliases.pop(id(p), None)
        elif type(data) is not Tensor or not p.is_set_to(data):
            self.assigned.add(id(p))


class _Thread(threading.local):
    def __init__(self) -> None:
        self.passes: list[DataWrites] = []  # the running one comes last
        self.waiting_weights: weakref.WeakSet[WeightsAtCall] = weakref.WeakSet()  # of its calls


_thread = _Thread()


@contextlib.contextmanager
def following(weights: Iterable[Tensor]) -> Iterator[DataWrites]:
    """Records what this thread does with `.data` of these weights during the block."""
    writes = DataWrites(set(map(id, weights)))
    _thread.passes.append(writes)
    try:
        yield writes
    finally:
        _thread.passes.pop()


def _on_data(p: Tensor, data: Tensor, is_assigned: bool) -> None:
    if _thread.passes:
        writes = _thread.passes[-1]
        if id(p) in writes.followed and _is_from_script():
            writes.note(p, data, is_assigned)
    elif _thread.waiting_weights and not (phases.is_busy() or compat.in_backward()):
        if _is_from_script():
            for each in list(_thread.waiting_weights):
                each.note_use(p, data, is_assigned)
