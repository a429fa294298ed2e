"""Records what a call's operators get besides sharded tensors.

    x = x * SETTINGS["strength"] + self.table[:length]    # a number, and a plain tensor

Each rank takes these from its own process, as it does its weights. operand_check.py compares the
ranks' logs. A sharded operand needs no entry, since it follows from earlier ones. A result that
leaves the sharded tensors gets one, as that of `item()` does, since it may come back as an operand.

A kernel or a custom function without a rule may read any value of its process. It runs whole on
each rank, so its results and gradients must be equal on all ranks, and get entries too.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import sys
import threading
import weakref
import zlib
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from types import FrameType
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from seqsync._patching import patched
from seqsync.torch._internals import compat, fsdp1
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.earlier_tensors import EarlierTensors
from seqsync.torch._sharded.semantics.views import root_of
from seqsync.torch._sharded.tensor import Sharded, is_split
from seqsync.torch._transport.memory import StartedChecksum, start_checksum

T = TypeVar("T")

FOLDED = 1021  # elements that stand for a larger tensor; a prime, so that rows do not line up
_EXPANDED_MAX = 1 << 20  # elements, up to which a tensor's summary does not depend on its strides
_NUMBERS = frozenset([bool, int, float, complex, torch.dtype])
# These read no values of their other operands, and may name this rank's device.
CONVERSIONS = frozenset("to cuda type type_as view_as reshape_as expand_as".split())
# With `beta=0`, these do not read their first operand.
_SCALED_SUMS = frozenset("addmm addbmm baddbmm addmv addr".split())
# These return the values of a tensor in a Python object.
_EXPORTS = frozenset(
    "item tolist numpy equal allclose is_nonzero __array__ __bool__ __contains__ __float__ "
    "__index__ __int__".split()
)
_LAST_READS = "detach", "cpu"  # A log keeps their results for later.
_ROUNDINGS = frozenset("round floor ceil trunc sign".split())
# These allocate buffers that they fill at once: shards, gathered weights and offloaded activations.
_FRAMEWORKS = (
    *("seqsync.", "deepspeed.", "torch.distributed."),
    *("torch.autograd.graph", "trl.models.activation_offloading"),
)
# Between the line that calls an operator and `OperandLog.run`, frames come from these modules.
_PASSING = (
    *("torch.", "seqsync._patches", "seqsync._patching", "seqsync.torch._sharded.dispatch"),
    *("seqsync.torch._sharded.tensor", "seqsync.torch._sharded.interop.custom"),
    *("seqsync.torch._sharded.interop.functions", "seqsync.torch._sharded.interop.xformers"),
    *("seqsync.torch._sharded.reporting.observer", "seqsync.torch._sharded.operand_log"),
    "seqsync.torch._sharded.interop.new_memory",
)


class LoggedNode(NamedTuple):
    """One operator of a compiled graph."""

    name: str
    line: str  # with its file; empty if unknown
    numbers: list[object]
    symbols: frozenset[str]  # those that its operands follow from, on this rank


class LoggedGraph(NamedTuple):
    nodes: Sequence[LoggedNode] = ()
    digest: int = 0  # of their names and numbers


@dataclasses.dataclass(slots=True)
class LoggedOperator:
    """One operator."""

    name: str
    file: str
    line: int
    numbers: list[object]  # also options and shapes
    tensors: list[int]  # their positions in `OperandLog.summaries`
    is_result: bool = False  # it describes the result of the operator, and not its operands
    graph: LoggedGraph = LoggedGraph()  # of a compiled function
    # The operators that have got its sharded results, or None if it may have other effects
    users: list[LoggedOperator] | None = None
    is_read: bool = False  # it usually only hands values to a log


class Unchanged(NamedTuple):
    """Stands for the summary of a tensor that the forward pass has logged, and nothing has written.

    A checkpoint usually reads only such tensors, so its check need not wait for the GPU.
    """

    log: OperandLog
    position: int


class OperandLog:
    """The operators of one pass.

    Args:
        weight_names: Has a name for each weight whose values the ranks have compared, by its id.
            The log has that name, or else a checksum of the weight.
        earlier: Tells which plain tensors must be exactly equal on all ranks.
    """

    def __init__(
        self, weight_names: Mapping[int, str], earlier: EarlierTensors | None = None
    ) -> None:
        self._weight_names = weight_names
        self._earlier = earlier
        self._forward: OperandLog | None = None
        self.entries: list[LoggedOperator] = []
        self.summaries: list[Tensor | StartedChecksum | Unchanged] = []  # a tensor for floats
        self.values: list[np.ndarray | int] = []  # the same on the host, once it has been checked
        self.skipped_axes: list[tuple[int, ...]] = []  # for each summary; see `_expanded_axes`
        # For the summary of each earlier tensor, the position of one that has all its bits
        self.exact: dict[int, int] = {}
        self.weights: set[int] = set()  # the ids of the parameters among the operands
        self.plain: set[int] = set()  # likewise of the other plain tensors, or of their bases
        self.has_16_bits = False
        self.has_choices = False  # an operator has turned floats into indices or flags
        self.trains_on_choices = False  # as a router does, and unlike an accuracy
        self.is_compiled = False  # a graph has run, whose results are not logged
        self.has_tensor_hooks = False  # the model has registered one
        self.has_new_memory = False  # it has called a function such as `torch.empty`
        self.has_functions = False  # it has applied a custom autograd function
        self.has_inner_backward = False  # it has run a backward pass itself
        self.has_changed_gradients = False  # in a hook
        # The position of each summary, by the tensor's storage and by its place and version there
        self._positions: weakref.WeakKeyDictionary[Any, dict[Hashable, int]]
        self._positions = weakref.WeakKeyDictionary()
        self._chosen = WeakIdKeyDictionary()  # the tensors that follow from such a choice

    def for_backward(self, is_unchanged: bool = True) -> OperandLog:
        """Returns the log for a backward pass. With `is_unchanged`, it reuses our summaries."""
        log = OperandLog(self._weight_names, self._earlier)
        log._forward = self if is_unchanged else None
        return log

    def run(
        self,
        name: str,
        operands: Sequence[object],
        writes: bool,
        compute: Callable[..., T],
        *arguments: object,
    ) -> T:
        """Records an operator of the model, but not those that its rule runs on this rank.

        Returns `compute(*arguments)`. It runs for each operator, and so makes few calls.
        """
        frame, is_of_seqsync = _caller()
        if is_of_seqsync or (running.script_hook and _is_in_own_hook()):
            return paused(compute, *arguments)
        entry = self._add_entry(name, frame)
        given = _sharded_in(operands) if name in CONVERSIONS else self._describe(operands, entry)
        follows_choice = self.has_choices and self._has_chosen(operands)
        self.trains_on_choices |= follows_choice and writes  # through any view of the target
        result = paused(compute, *arguments)
        if isinstance(result, int) and len(operands) == 1 and name not in _EXPORTS:
            # It is a query such as `data_ptr()`, which an autotuner repeats by its rank's clock.
            self.entries.pop()
            return result
        self._link(entry, given, result, writes)
        if name in _EXPORTS:
            self._add_result(name, [result.tobytes() if isinstance(result, np.ndarray) else result])
            return result
        for x in result if isinstance(result, tuple) else [result]:
            if isinstance(x, Tensor):
                self._note_tensor(name, operands[0] if operands else None, x, writes)
                if follows_choice:
                    self._note_chosen(x)
        return result

    def _link(
        self, entry: LoggedOperator, given: list[Sharded], result: object, writes: bool
    ) -> None:
        """Joins `entry` to the entries that have made its sharded operands, which are `given`."""
        made = [result] if type(result) is Sharded else _sharded_in([result])
        if made and not set(map(id, given)).isdisjoint(map(id, made)):
            made = [y for y in made if id(y) not in map(id, given)]
        if not writes:
            entry.users = []
            entry.is_read = not made or entry.name in _LAST_READS
        for x in given:
            if x.users is not None:
                x.users.append(entry)
            root = x.family.root if x.family else x
            if root.is_from_unknown_code and _reads_values(entry.name, x, made):
                self._describe_tensor(x.local, entry)
        for x in made:
            x.users = entry.users

    def _note_tensor(self, name: str, operand: object, x: Tensor, writes: bool) -> None:
        """Notes the precision of the result `x`, and what the model can learn of its values."""
        with compat.without_subclasses():
            dtype = x.dtype
            is_from_floats = isinstance(operand, Tensor) and operand.dtype.is_floating_point
            may_have_chosen = self.has_choices or self.is_compiled
            shape = tuple(x.shape) if may_have_chosen and not x.is_nested else None
        is_discrete = not (dtype.is_floating_point or dtype.is_complex) or name in _ROUNDINGS
        if is_from_floats and is_discrete:
            self.has_choices = True
            self._note_chosen(x)
        self.has_16_bits |= dtype.is_floating_point and dtype.itemsize <= 2
        if type(x) is not Tensor and not shape:
            return
        # In these cases, a plain result may have values that no entry has shown.
        if writes or name in CONVERSIONS or name.startswith(("new_", "_base", "empty")):
            return
        # A shape may count the choices, as that of `nonzero` does.
        self._add_result(name, [x if type(x) is Tensor else shape])

    def _note_chosen(self, x: Tensor) -> None:
        """Notes a tensor that follows from a choice."""
        self._chosen[x] = None
        with compat.without_subclasses():
            # The log loses track of a plain tensor, and of one that leaves a reentrant checkpoint.
            may_be_lost = type(x) is Tensor or not torch.is_grad_enabled()
            may_be_hidden_state = x.dtype.is_floating_point and x.ndim > 1
            self.trains_on_choices |= x.requires_grad or (may_be_lost and may_be_hidden_state)

    def _has_chosen(self, values: Iterable[object]) -> bool:
        if self.trains_on_choices or not self.has_choices:  # The answer would change nothing.
            return False
        tensors = (y for x in values for y in (x if isinstance(x, list | tuple) else [x]))
        return any(isinstance(x, Tensor) and x in self._chosen for x in tensors)

    def _add_result(self, name: str, values: Iterable[object]) -> None:
        operator = self.entries[-1]
        entry = dataclasses.replace(operator, name=name, numbers=[], tensors=[], is_result=True)
        self._describe(values, entry)
        self.entries.append(entry)

    def add(self, name: str, operands: Iterable[object], graph: LoggedGraph | None = None) -> None:
        """Records an operator whose result the log does not see, such as a custom function."""
        if not _is_in_own_hook():
            operands = list(operands)
            self.trains_on_choices |= self._has_chosen(operands)
            frame, _ = _caller(skips_seqsync=True)
            entry = self._add_entry(name, frame)
            entry.graph = graph or entry.graph
            self._describe(operands, entry)

    def note_unknown(self, x: Sharded) -> None:
        """Has later operators log the whole `x`, which a kernel without a rule may have written."""
        if x.dtype.is_floating_point and not is_split(x) and x.compute is None:
            root_of(x).is_from_unknown_code = True
            self.forget(x.local)

    def forget(self, x: Tensor) -> None:
        """Reads the plain `x` again at its next use, since PyTorch has not counted a write."""
        if _is_dense(x):
            self._positions.pop(x.untyped_storage(), None)

    def _add_entry(self, name: str, frame: FrameType) -> LoggedOperator:
        entry = LoggedOperator(name, frame.f_code.co_filename, frame.f_lineno, [], [])
        if running.script_hook:
            running.script_hook.before_entry(self.entries)
        self.entries.append(entry)
        return entry

    def add_outputs(self, model_name: str, tensors: list[Tensor], line: str) -> None:
        """Ends the log with two entries: the outputs that need a gradient, and the others."""
        file, _, number = line.rpartition(":")
        for is_trained in (True, False):
            entry = LoggedOperator(f"the output of {model_name}", file, int(number), [], [])
            self._describe((x for x in tensors if x.requires_grad == is_trained), entry)
            self.entries.append(entry)

    def _describe(self, values: Iterable[Any], entry: LoggedOperator) -> list[Sharded]:
        """Adds `values` to `entry`. Returns the sharded ones, which need no description."""
        sharded = []
        for x in values:
            kind = type(x)
            if kind is Sharded:
                sharded.append(x)
            elif kind is Tensor:
                self._describe_tensor(x, entry)
            elif kind is nn.Parameter:
                self._describe_weight(x, x, entry)
            elif kind in _NUMBERS or (kind is str and is_constant(x)):
                entry.numbers.append(x)
            elif kind is tuple or kind is list:
                sharded += self._describe(x, entry)
            elif kind is bytes:
                entry.numbers.append(zlib.crc32(x))
            elif kind is slice:
                self._describe((x.start, x.stop, x.step), entry)
            elif isinstance(x, np.number | np.bool_):
                entry.numbers.append(x.item())
            elif isinstance(x, float):
                entry.numbers.append(float(x))
            elif id(x) in self._weight_names and isinstance(x, Tensor):  # It is quantized.
                self._describe_weight(x, x, entry)
        return sharded

    def _describe_tensor(self, x: Tensor, entry: LoggedOperator) -> None:
        if not _is_dense(x):
            return
        if isinstance(base := compat.base_of(x), nn.Parameter):
            self._describe_weight(x, base, entry)
            return
        self.plain.add(id(base))
        key = x.storage_offset(), x.shape, x.stride(), x.dtype, compat.write_count(x)
        positions = self._positions.setdefault(x.untyped_storage(), {})
        if key not in positions:
            positions[key] = self._add_summaries(x, self._unchanged(x, key))
            self.has_16_bits |= x.is_floating_point() and x.itemsize == 2
        entry.numbers.append(tuple(x.shape))
        entry.tensors.append(positions[key])

    def _add_summaries(self, x: Tensor, unchanged: Unchanged | None) -> int:
        """Returns the position of the summary of `x`. An earlier tensor may get a checksum too."""
        own = unchanged or summary(x)
        position = self._add_summary(own, _expanded_axes(x))
        if isinstance(own, Tensor) and self._earlier and self._earlier.has(x):
            is_whole = len(own) == x.numel()
            self.exact[position] = position if is_whole else self._add_summary(_checksum(x))
        return position

    def _add_summary(
        self, value: Tensor | StartedChecksum | Unchanged, skipped_axes: tuple[int, ...] = ()
    ) -> int:
        self.skipped_axes.append(skipped_axes)
        self.summaries.append(value)
        return len(self.summaries) - 1

    def _describe_weight(self, x: Tensor, weight: Tensor, entry: LoggedOperator) -> None:
        """Adds `x`, which is the `weight` or a view of it.

        Even equal weights need their names, since the ranks add up the gradients by those.
        """
        self.weights.add(id(weight))
        if x is not weight:
            entry.numbers.append((x.storage_offset() - weight.storage_offset(), *x.shape))
        if name := self._weight_names.get(id(weight)):
            entry.numbers.append(name)
        elif not (fsdp1.is_managed(weight) or hasattr(weight, "ds_id")):  # which are gathered
            position = self._add_summary(_checksum(x))
            self.exact[position] = position
            entry.tensors.append(position)

    def _unchanged(self, x: Tensor, key: Hashable) -> Unchanged | None:
        forward = self._forward
        position = forward._positions.get(x.untyped_storage(), {}).get(key) if forward else None
        return None if forward is None or position is None else Unchanged(forward, position)


class _Active(threading.local):
    log: OperandLog | None = None
    is_paused: bool = False


active = _Active()


def recording(log: OperandLog | None) -> contextlib.AbstractContextManager[None]:
    """Records this thread's operators in `log`, or with None nowhere."""
    return patched(active, "log", log)


def in_backward_of(call: SplitCall) -> contextlib.AbstractContextManager[None]:
    """Surrounds the model's code in a backward pass, which autograd may run on any thread."""
    if call.backward_log is None or not compat.in_backward():
        return contextlib.nullcontext()
    return recording(call.backward_log)


def add_gradients(call: SplitCall, name: str, grads: Sequence[Tensor | None]) -> None:
    """Records the whole gradients that a hook or a backward method of the model has made."""
    with in_backward_of(call):
        if log := current():
            log.add(name, grads)


def add_changes_of_hook(call: SplitCall, changed: Sequence[Tensor]) -> None:
    """Records what `ScriptHook.end` has returned."""
    if changed:
        add_gradients(call, "the result of a hook", changed)


def note_changed_gradient() -> None:
    if active.log:
        active.log.has_changed_gradients = True


def note_new_memory() -> None:
    if active.log:
        active.log.has_new_memory = True


def current() -> OperandLog | None:
    return None if active.is_paused or compat.in_transform() else active.log


def is_constant(x: object) -> bool:
    """Returns whether `x` is a number or an option that all ranks must have, unlike a device."""
    return type(x) in _NUMBERS or (type(x) is str and not x.startswith("cuda"))


def is_called_by_model() -> bool:
    """Returns whether the running operator is logged, and no framework has called it."""
    if current() is None:
        return False
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__") in _PASSING:
        frame = frame.f_back
    return not str(frame.f_globals.get("__name__")).startswith(_FRAMEWORKS)


def _is_dense(x: Tensor) -> bool:
    is_strided = type(x) in (Tensor, nn.Parameter) and x.layout == torch.strided
    return is_strided and not (x.is_nested or x.is_meta or x.is_quantized)


def _sharded_in(values: Iterable[object]) -> list[Sharded]:
    found = []
    for x in values:
        if type(x) is Sharded:
            found.append(x)
        elif type(x) is tuple or type(x) is list:
            found += _sharded_in(x)
    return found


def _reads_values(name: str, x: Sharded, results: list[Sharded]) -> bool:
    """Returns False for a view, which may leave out memory that a kernel has never written."""
    if is_split(x) or name.startswith(("new_", "empty")) or name.endswith("_like"):
        return False
    return bool(results) and not any(root_of(y) is root_of(x) for y in results)


def _is_in_own_hook() -> bool:
    """Returns whether a hook is running that other ranks do not have."""
    hook = running.script_hook
    return hook is not None and not hook.is_common


def values_read(
    name: str, args: Sequence[object], kwargs: Mapping[str, object], writes: bool
) -> Sequence[object]:
    """Returns the operands without the target, which may have no values yet."""
    if not kwargs:
        return args[writes:]
    skipped = writes or (name in _SCALED_SUMS and bool(kwargs.get("beta") == 0))
    return [*args[skipped:], *(x for key, x in kwargs.items() if key not in ("out", "device"))]


def paused(compute: Callable[..., T], *arguments: object) -> T:
    was_paused = active.is_paused
    active.is_paused = True
    try:
        return compute(*arguments)
    finally:
        active.is_paused = was_paused


def _expanded_axes(x: Tensor) -> tuple[int, ...]:
    """Returns the axes that only repeat their first index, if `x` is too large to read whole."""
    if x.numel() <= _EXPANDED_MAX:
        return ()
    return tuple(axis for axis, stride in enumerate(x.stride()) if not stride and x.size(axis) > 1)


def _unexpanded(x: Tensor) -> Tensor:
    x = x.detach()
    for axis in _expanded_axes(x):
        x = x.narrow(axis, 0, 1)
    return x


@compat.unrecorded
def _checksum(x: Tensor) -> StartedChecksum:
    return start_checksum(_unexpanded(x))


@compat.unrecorded
def summary(x: Tensor) -> Tensor | StartedChecksum:
    """Returns a few numbers that change with `x`. It reads `x` once, and waits for no GPU."""
    x = _unexpanded(x)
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


def _caller(skips_seqsync: bool = False) -> tuple[FrameType, bool]:
    """Returns the frame that has called the running operator, and whether it is seqsync's."""
    frame = sys._getframe(1)
    while True:
        only_passes, is_own = _role_of(frame.f_globals.get("__name__"))
        if not frame.f_back or not (only_passes or (skips_seqsync and is_own)):
            return frame, is_own
        frame = frame.f_back


@functools.lru_cache(4096)
def _role_of(module_name: object) -> tuple[bool, bool]:
    """Returns whether a Python module only passes operators on, and whether it is seqsync's."""
    return str(module_name).startswith(_PASSING), str(module_name).startswith("seqsync.")
