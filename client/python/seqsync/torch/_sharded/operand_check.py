"""Checks that a split pass has computed what one process would have computed alone.

Each rank runs the model's code in its own process. So the pass is right if all ranks have applied
the same operators to the same numbers and whole tensors, wherever these have come from. A repeated
pass must also have done what the first one did.

Unlike a comparison with a whole call, this needs no further pass, and dropout does not disturb it.

A weight, or a tensor that existed before a turn, must have the same bits on all ranks.

Note [Noise of kernels]
Some kernels give other last bits each time, and a top-k or a comparison can turn such a bit into
another index. Neither may end a run. So two logs are read in order, up to their first difference:

- If that is in an *operand*, the value has come from outside the call, which is a fault.
- If it is in the *result* of an operator, as of `item()`, all operands so far were equal, so a
  kernel has caused it. Later operands may follow from that result, and are not compared.

The outputs are compared in either case, by their distance, since a custom function may read
values that no log shows. The ranks of one pass gather the same shards, so their outputs are as near
as operands. Those of a repeat have the noise of all layers.

One rank may read a value only to log it, as with `if rank == 0: print(loss.item())`. So an
operator on a line that the other log lacks does not count if it leads to nothing but such reads.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
import operator
import zlib
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._sharded.operand_log import (
    LoggedNode,
    LoggedOperator,
    OperandLog,
    Unchanged,
    summary,
)
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import Download, finish_checksums, stack_checksums

# The distances that count as rounding, relative to the norm of a tensor. An output has passed all
# layers: in 16 bits, two attention kernels move that of a model with 30 layers by about 0.01.
_OPERAND_LIMITS = {"float32": 1e-4, "tf32": 3e-3, "16 bits": 3e-2}
_OUTPUT_LIMITS = {"float32": 1e-4, "tf32": 1e-2, "16 bits": 0.15}
_SCALAR_LIMIT = 1e-5  # of a Python float, which may come from `item()` of a plain tensor
_LIMIT_AFTER_CHOICES = 0.15  # some tokens may have taken other experts or codes
_LEAST_OUTPUT_NORM = 0.1  # on GPUs; a loss near 0 may be the difference of large terms
_LARGEST = 1e9  # the minimum of a dtype in a mask must not hide its other values
_REMEDY = "pass that value to the model as an argument, or keep it in an attribute of a module"
_REMEDY_WITHOUT_TURNS = (
    "make that value equal on all ranks, as with one seed for the model's own generators"
)


@dataclasses.dataclass
class Arithmetic:
    """Remembers how a model's passes compute, since the pass of a short call logs no operators."""

    has_16_bits: bool = False
    has_choices: bool = False  # an operator turns floats into indices or flags
    trains_on_choices: bool = False
    is_compiled: bool = False  # so the log may show none of these

    def precision(self, device: torch.device) -> str:
        """Returns the lowest precision in which the model may compute."""
        if self.has_16_bits:
            return "16 bits"
        if device.type == "cpu":
            return "float32"
        return "16 bits" if self.is_compiled else "tf32"


class _Entry(NamedTuple):
    """Holds an entry of the log with its values, in a form that another rank can get."""

    place: str  # for a message
    text: str  # the operator, with its integers and shapes
    scalars: list[float]
    summaries: list[np.ndarray | int]  # of its tensors; a checksum for integers and flags
    exact: list[int | None]  # a checksum of each that existed before the pass
    is_result: bool
    nodes: Sequence[LoggedNode]  # of a compiled function
    skipped_axes: list[tuple[int, ...]]  # of each tensor, which is large and expanded along them
    key: int  # by which other entries name it as their user
    users: list[int] | None  # see `LoggedOperator`
    is_read: bool

    @property
    def checksums(self) -> list[int]:
        return [x for x in self.summaries if isinstance(x, int)]

    @property
    def floats(self) -> list[np.ndarray]:
        return [x for x in self.summaries if not isinstance(x, int)]

    def has_other_bits(self, other: _Entry) -> bool:
        """Returns whether a tensor differs that both passes have found, and none has computed."""
        pairs = zip(self.exact, other.exact, strict=False)
        return any(x != y for x, y in pairs if x is not None and y is not None)

    def is_near(self, other: _Entry, limit: float, least_norm: float = 0) -> bool:
        """Returns whether both have the same text, and their floats differ by at most `limit`."""
        if self.text != other.text or len(self.floats) != len(other.floats):
            return False
        if self.scalars != other.scalars:
            tolerance = min(limit, _SCALAR_LIMIT)
            if not np.allclose(self.scalars, other.scalars, tolerance, atol=0, equal_nan=True):
                return False
        pairs = zip(self.floats, other.floats, strict=True)
        return all(_are_near(x, y, limit, least_norm) for x, y in pairs)


class _Record(NamedTuple):
    """Holds the whole log of one pass."""

    operators: list[_Entry]
    trained_outputs: _Entry
    other_outputs: _Entry  # such as an accuracy

    def without_own_reads(self, other: _Record) -> list[_Entry]:
        """Returns the operators without those that only read, on lines that `other` runs less."""
        surplus = Counter(x.place for x in self.operators)
        surplus -= Counter(x.place for x in other.operators)
        reads: set[int] = set()
        for x in reversed(self.operators) if surplus else ():
            if x.place in surplus and x.users is not None and (x.users or x.is_read):
                if reads.issuperset(x.users):
                    reads.add(x.key)
        return [x for x in self.operators if x.key not in reads]


class Operands:
    """Checks the log of a pass that has ended. See Note [Noise of kernels].

    The log's values travel to the host until the check, so that no rank waits for its GPU. The log
    of a backward pass continues that of its `forward` pass, whose noise it may inherit.
    """

    def __init__(
        self,
        log: OperandLog,
        device: torch.device,
        arithmetic: Arithmetic,
        forward: Operands | None = None,
    ) -> None:
        self._log = log
        self._forward = forward
        arithmetic.has_16_bits |= log.has_16_bits or torch.is_autocast_enabled(device.type)
        arithmetic.has_choices |= log.has_choices
        arithmetic.trains_on_choices |= log.trains_on_choices
        arithmetic.is_compiled |= log.is_compiled
        self._least_norm = 0 if device.type == "cpu" else _LEAST_OUTPUT_NORM
        self._arithmetic = arithmetic
        self._precision = arithmetic.precision(device)
        self._on_gpu = [i for i, x in enumerate(log.summaries) if getattr(x, "is_cuda", False)]
        on_gpu = [log.summaries[i] for i in self._on_gpu]
        with torch.autocast(device.type, enabled=False):
            self._download = Download(torch.cat(on_gpu).float()) if on_gpu else None  # type: ignore[arg-type]
            sums = stack_checksums([x for x in log.summaries if isinstance(x, list)])
        self._checksums = None if sums is None else Download(sums)

    def check(
        self,
        group: Group,
        first: Operands | None = None,
        in_turn: bool = True,
        may_differ: bool = False,
    ) -> None:
        """Raises on all ranks if their logs differ, or one from that of the `first` pass.

        A rank passes `may_differ` if the script has asked for values of its own. Collective.
        """
        changed = None
        if first and first._digest != self._digest:
            changed = self._place_of_fault(first._record, is_repeat=True)
        by_rank = group.numbers(self._digest, bool(changed), may_differ)
        digests, have_changed, are_excused = zip(*by_rank, strict=True)
        if len(set(digests)) > 1 and not any(are_excused):
            reference = group.objects(self._record if group.rank == 0 else None)[0]
            if place := _first_of_group(group, self._place_of_fault(reference, is_repeat=False)):
                raise UnsupportedError(
                    f"the ranks give different values to {place}, although they compute the same "
                    f"batch; {_REMEDY if in_turn else _REMEDY_WITHOUT_TURNS}"
                )
        if any(have_changed):
            place = _first_of_group(group, changed)
            raise UnsupportedError(
                f"a repeat of the model's call gives other values to {place}, so the call depends "
                f"on something that it or the script changes; {_REMEDY}"
            )

    def _place_of_fault(self, other: _Record, is_repeat: bool) -> str | None:
        """Names the first operator or output that differs from `other` by more than noise."""
        operators = self._record.without_own_reads(other), other.without_own_reads(self._record)
        has_diverged = not self._are_same_operands(*operators)
        place = self._faulty_operator(*operators)
        return place or self._faulty_output(other, is_repeat, has_diverged)

    def _faulty_operator(self, own: list[_Entry], other: list[_Entry]) -> str | None:
        has_noise = False  # in an operator on plain tensors, which the log does not show
        for mine, theirs in itertools.zip_longest(own, other):
            if mine is None or theirs is None:
                return str((mine or theirs).place)
            if node := _faulty_node(mine.nodes, theirs.nodes):
                return f"{node.name} at {node.line}" if node.line else str(mine.place)
            mine, theirs = _comparable(mine, theirs)
            if mine.has_other_bits(theirs) and not (mine.is_result and theirs.is_result):
                return str(mine.place)
            has_same_indices = mine.checksums == theirs.checksums
            if has_same_indices and mine.is_near(theirs, 0):
                continue
            if mine.is_result and theirs.is_result:
                return None
            if not mine.is_near(theirs, _OPERAND_LIMITS[self._precision]):
                return str(mine.place)
            if not has_same_indices:
                return None if has_noise else str(mine.place)
            has_noise = True
        return None

    def _faulty_output(self, other: _Record, is_repeat: bool, has_diverged: bool) -> str | None:
        arithmetic = self._arithmetic
        limit = (_OUTPUT_LIMITS if is_repeat or has_diverged else _OPERAND_LIMITS)[self._precision]
        may_have_flipped = has_diverged or (is_repeat and arithmetic.trains_on_choices)
        widest = _LIMIT_AFTER_CHOICES if may_have_flipped else limit
        mine, theirs = _comparable(self._record.trained_outputs, other.trained_outputs)
        if not mine.is_near(theirs, widest, self._least_norm):
            return mine.place
        # The owner's script has the other outputs from the first pass. One flipped choice may
        # change them by any amount, as it does an accuracy.
        has_noise = has_diverged or not mine.is_near(theirs, 0)
        if has_noise or arithmetic.has_choices or arithmetic.is_compiled:
            return None
        mine, theirs = _comparable(self._record.other_outputs, other.other_outputs)
        if mine.checksums == theirs.checksums and mine.is_near(theirs, limit, self._least_norm):
            return None
        return mine.place

    def _are_same_operands(self, own: list[_Entry], other: list[_Entry]) -> bool:
        """Returns False if a noisy result has come back as an operand, or has chosen a branch."""
        limit = _OPERAND_LIMITS[self._precision]
        mine, theirs = ([x for x in each if not x.is_result] for each in (own, other))
        if len(mine) != len(theirs):
            return False
        pairs = list(map(_comparable, mine, theirs))
        if any(_faulty_node(x.nodes, y.nodes) for x, y in pairs):
            return False
        return all(x.checksums == y.checksums and x.is_near(y, limit) for x, y in pairs)

    @functools.cached_property
    def _digest(self) -> int:
        """Sums up the whole log. It is usually equal on all ranks, and nothing more is sent."""
        checksums = list(map(_checksum_of, self._values))
        for position, exact in self._log.exact.items():
            checksums[position] = checksums[exact]
        rows = [
            (x.name, x.numbers, x.graph.digest, list(map(checksums.__getitem__, x.tensors)))
            for x in self._log.entries
        ]
        return zlib.crc32(repr(rows).encode())

    @functools.cached_property
    def _values(self) -> list[np.ndarray | int]:
        """Holds the log's summaries on the host. Its first use waits for the GPU."""
        summaries, self._log.summaries = self._log.summaries, []
        if self._download:
            sizes = [len(summaries[i]) for i in self._on_gpu]
            for i, x in zip(self._on_gpu, self._download.wait().split(sizes), strict=True):
                summaries[i] = x
        started = [x for x in summaries if isinstance(x, list)]
        exact = iter(finish_checksums(started, self._checksums))
        for x in summaries:
            if isinstance(x, Unchanged):
                self._log.values.append(x.log.values[x.position])
            else:
                self._log.values.append(next(exact) if isinstance(x, list) else x.double().numpy())
        return self._log.values

    @functools.cached_property
    def _record(self) -> _Record:
        *operators, trained_outputs, other_outputs = map(self._with_values, self._log.entries)
        earlier = self._forward._record.operators if self._forward else []
        return _Record(earlier + operators, trained_outputs, other_outputs)

    def _exact_checksum(self, position: int) -> int | None:
        exact = self._log.exact.get(position)
        return None if exact is None else _checksum_of(self._values[exact])

    def _with_values(self, logged: LoggedOperator) -> _Entry:
        return _Entry(
            place=f"{logged.name} at {logged.file}:{logged.line}",
            text=repr((logged.name, [float if type(x) is float else x for x in logged.numbers])),
            scalars=[x for x in logged.numbers if type(x) is float],
            summaries=[self._values[i] for i in logged.tensors],
            exact=list(map(self._exact_checksum, logged.tensors)),
            is_result=logged.is_result,
            nodes=logged.graph.nodes,
            skipped_axes=[self._log.skipped_axes[i] for i in logged.tensors],
            key=id(logged.users),
            users=None if logged.users is None else [id(x.users) for x in logged.users],
            is_read=logged.is_read,
        )


class ReturnedOutputs:
    """Checks a whole repeat of a split call, whose log cannot be compared with that call's."""

    def __init__(self, outputs: Sequence[Tensor]) -> None:
        self._shapes = [x.shape for x in outputs if x.requires_grad]
        self._summaries = self._summaries_of(outputs)

    @staticmethod
    def _summaries_of(outputs: Sequence[Tensor]) -> dict[int, Tensor]:
        """Leaves out a lazy output, whose values are still in the shards, and an expanded one."""
        trained = enumerate(x for x in outputs if x.requires_grad)
        dense = ((i, x) for i, x in trained if type(x) is Tensor and x.layout == torch.strided)
        return {i: y for i, x in dense if all(x.stride()) and isinstance(y := summary(x), Tensor)}

    def check(self, outputs: Sequence[Tensor], arithmetic: Arithmetic, line: str) -> None:
        if self._shapes != [x.shape for x in outputs if x.requires_grad]:
            return  # An output is a view of another in only one of the passes.
        is_rough = arithmetic.has_16_bits or arithmetic.has_choices or arithmetic.is_compiled
        limit = _OUTPUT_LIMITS["16 bits" if is_rough else "tf32"]
        repeated = self._summaries_of(outputs)
        for i in self._summaries.keys() & repeated.keys():
            x, y = (each[i].double().cpu().numpy() for each in (repeated, self._summaries))
            if x.shape == y.shape and not _are_near(x, y, limit, _LEAST_OUTPUT_NORM):
                raise UnsupportedError(
                    f"an unsplit repeat of the call at {line} has other outputs, so the call "
                    f"depends on something that it or the script changes; {_REMEDY}"
                )


def _comparable(x: _Entry, y: _Entry) -> tuple[_Entry, _Entry]:
    """Returns both entries without the tensors whose summaries cover different parts.

    An owner may compute with its expanded tensor, and the other ranks with a dense copy.
    """
    are_alike = list(map(operator.eq, x.skipped_axes, y.skipped_axes))

    def reduced(entry: _Entry) -> _Entry:
        summaries = list(itertools.compress(entry.summaries, are_alike))
        exact = list(itertools.compress(entry.exact, are_alike))
        return entry._replace(summaries=summaries, exact=exact)

    return reduced(x), reduced(y)


def _checksum_of(value: np.ndarray | int) -> int:
    return value if isinstance(value, int) else zlib.crc32(value.tobytes())


def _faulty_node(mine: Sequence[LoggedNode], theirs: Sequence[LoggedNode]) -> LoggedNode | None:
    """Returns the first operator in which two graphs differ."""
    for x, y in itertools.zip_longest(mine, theirs):
        if x is None or y is None:
            return x or y
        if x.name == y.name and len(x.numbers) == len(y.numbers):
            if not all(map(_is_same_number, x.numbers, y.numbers)):
                return x
        elif x.symbols == y.symbols:
            return x
        # Dynamo has chosen another operator for a symbol, such as `select` for `table[i]`.
        elif len(mine) != len(theirs):  # The later ones do not line up.
            return None
    return None


def _is_same_number(x: object, y: object) -> bool:
    if isinstance(x, float) and isinstance(y, float):
        return math.isclose(x, y, rel_tol=_SCALAR_LIMIT) or (math.isnan(x) and math.isnan(y))
    return x == y


def _are_near(x: np.ndarray, y: np.ndarray, limit: float, least_norm: float) -> bool:
    if x.shape != y.shape:
        return False
    x, y = (np.nan_to_num(each).clip(-_LARGEST, _LARGEST) for each in (x, y))
    return bool(np.linalg.norm(x - y) <= limit * max(float(np.linalg.norm(y)), least_norm))


def _first_of_group(group: Group, place: str | None) -> str | None:
    """Returns the first `place` that any rank names. Collective."""
    return next(filter(None, group.objects(place)), None)
