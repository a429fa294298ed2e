"""How well the calls of a step were split."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from seqsync.torch import _compat
from seqsync.torch._core.context import Context
from seqsync.torch._plan.workload import Speeds
from seqsync.torch._sharded.call import SplitCall

_LISTED = 5


class Gather(NamedTuple):
    operator: str
    source: str  # the file and the line outside PyTorch that has called it
    bytes: int


class Unsplit(NamedTuple):
    module: str
    reason: str
    calls: int


class _Figures(NamedTuple):
    split_share: float
    bytes_moved: int
    gathers: list[Gather]


class Report(_Figures):
    """It unpacks into three values, and has the others as attributes."""

    split_calls: int = 0
    unsplit: Sequence[Unsplit] = ()

    def __str__(self) -> str:
        unsplit_calls = sum(each.calls for each in self.unsplit)
        lines = [f"calls in this step: {self.split_calls} split, {unsplit_calls} unsplit"]
        lines += [f"  {x.calls} x {x.module} ran unsplit: {x.reason}" for x in self.unsplit]
        if not self.split_calls:
            return "\n".join(lines)
        lines.append(f"{self.split_share:.1%} of the FLOPs were split")
        if self.unsplit:
            lines.append("  unsplit calls are not counted, so the step's share is lower")
        if any(not x.operator.startswith("the output") for x in self.gathers):
            lines.append("  FLOPs inside a kernel that ran on gathered operands may not be counted")
        lines.append(
            f"{_size(self.bytes_moved)} came from other ranks in the last split call, besides the "
            "K/V of attention"
        )
        lines.append("largest gathers:" if self.gathers else "nothing was gathered")
        listed = self.gathers[:_LISTED]
        lines += [f"{_size(x.bytes):>12}  {x.operator} at {x.source}" for x in listed]
        if others := {x.operator for x in self.gathers} - {x.operator for x in listed}:
            lines.append(f"also on gathered operands: {', '.join(sorted(others))}")
        return "\n".join(lines)


class StepRecord:
    """The outermost calls of the latest step, which ends with a backward pass.

    Without gradients, as in evaluation, it ends when a module is split for the second time.
    """

    def __init__(self) -> None:
        # Unsplit calls without gradients since the end of the step. They may be an evaluation after
        # it or a frozen encoder before the next, so they are reported with both.
        self._between: Counter[tuple[str, str]] = Counter()
        self._begin()

    def _begin(self) -> None:
        self._has_ended = False
        self._trains = False
        self._flops: Counter[bool] = Counter()  # by whether they were split
        self._split: Counter[int] = Counter()  # calls, by the id of the module
        self._unsplit: Counter[tuple[str, str]] = self._between  # calls, by module and reason
        self._between = Counter()

    @property
    def is_empty(self) -> bool:
        return not (self._split or self._unsplit)

    def end(self, _grad: Tensor | None = None) -> None:
        self._has_ended = True

    def add_split(self, module: nn.Module, call: SplitCall) -> None:
        if _compat.in_backward():  # a checkpoint repeats a call that has been counted
            return
        if self._has_ended or (id(module) in self._split and not self._trains):
            self._begin()
        self._trains |= torch.is_grad_enabled()
        self._split[id(module)] += 1
        self._flops.update(call.flops)

    def add_unsplit(self, module: nn.Module, reason: str, trained: Sequence[Tensor] = ()) -> None:
        """`trained` are the outputs through which a backward pass may enter the call."""
        if _compat.in_backward():
            return
        if self._has_ended and not trained:
            self._between[type(module).__name__, reason] += 1
            return
        if self._has_ended:
            self._begin()
        self._trains |= bool(trained)
        self._unsplit[type(module).__name__, reason] += 1
        for x in trained:
            x.register_hook(self.end)

    def report(self, latest: SplitCall | None) -> Report:
        """Traffic and gathers are those of the `latest` split call, with later reads of it."""
        share = self._flops[True] / max(self._flops.total(), 1)
        if latest is None or not self._split:
            report = Report(share, 0, [])
        else:
            gathers = [Gather(*where, nbytes) for where, nbytes in latest.gathers.most_common()]
            report = Report(share, latest.bytes_moved, gathers)
        report.split_calls = self._split.total()
        unsplit = self._unsplit + self._between
        report.unsplit = [Unsplit(*key, calls) for key, calls in unsplit.most_common()]
        return report


class RecordedCall(SplitCall):
    """A split call whose backward pass ends the step of `record`."""

    def __init__(self, context: Context, record: StepRecord) -> None:
        super().__init__(context)
        self._record = record

    def enter_backward(self) -> None:
        super().enter_backward()
        if _compat.in_backward():
            self._record.end()


def largest_gather(call: SplitCall) -> str:
    """The part of a warning that names the largest gather and its remedy, if there is one."""
    if not call.gathers:
        return ""
    (operator, source), nbytes = call.gathers.most_common(1)[0]
    return (
        f"its largest gather is {_size(nbytes)} for {operator} at {source}; if that operator "
        "does not mix tokens, give it a rule with seqsync.torch.register_rule; "
    )


def describe_link(speeds: Speeds, is_given: bool) -> str:
    if not speeds.bandwidth:
        return "planned for the daemons' default link speed (measured at 2.5 Gbit/s or more)"
    source = "from" if is_given else "measured; to set it, pass"
    return (
        f"planned for {speeds.bandwidth * 8 / 1e6:,g} Mbit/s between nodes "
        f"({source} Speeds(bandwidth={speeds.bandwidth:g}))"
    )


def _size(nbytes: int) -> str:
    return f"{nbytes / (1 << 20):.1f} MiB" if nbytes >= 1 << 20 else f"{nbytes / 1024:.1f} KiB"
