"""Follows a script with helpers: the memory of each helper, and the calls that they serve."""

from __future__ import annotations

import enum
import os
import weakref
from collections.abc import Callable
from typing import Any

from seqsync._launching.helpers import Channel
from seqsync._patching import around, calling_first
from seqsync.compare.probe import _memory, facts
from seqsync.compare.records import HelperRecord, PeakPhase, RankRecord


def record_memory(folder: str) -> None:
    """Has this helper write its peak after each order, since it is killed with the script."""

    def write() -> None:
        record = facts.new_record()
        _memory.end_of(PeakPhase.FORWARD)
        _memory.write_to(record)
        helper = HelperRecord(
            record.gpu, record.peak_bytes, record.reserved_bytes, record.outside_bytes
        )
        helper.write(folder, os.getppid())

    Channel.receive = around(Channel.receive, calling_first(write))  # type: ignore[method-assign]


class _Call(enum.Enum):
    WHOLE = enum.auto()
    FORCED_TURN = enum.auto()
    TURN = enum.auto()


class CallWatch:
    """Counts the script's training calls.

    A model's own counts lack short calls and those without helpers, and restart with each copy.
    """

    def __init__(self) -> None:
        self._calls: weakref.WeakKeyDictionary[Any, list[_Call]] = weakref.WeakKeyDictionary()

    def install(self, ordering: Any) -> None:
        router = ordering._OrderingRouter
        router._choose = around(router._choose, self._choose)
        router._run_turn = around(router._run_turn, self._run_turn)

    def _choose(self, original: Callable[..., Any], router: Any) -> Any:
        if router._has_gradients and router._module is router._model.module:
            self._calls.setdefault(router._module, []).append(_Call.WHOLE)
        return original(router)

    def _run_turn(self, original: Callable[..., Any], router: Any, *args: Any) -> Any:
        """The turn may also be that of a backbone inside the latest call."""
        result = original(router, *args)
        if router._has_gradients and (calls := self._calls.get(router._model.module)):
            is_forced = router._state.fit_reason.name == "REQUIRED"
            calls[-1] = _Call.FORCED_TURN if is_forced else _Call.TURN
        return result

    def batches(self) -> dict[Any, tuple[int, int]]:
        """Returns the split and the whole calls of each model."""
        return {
            module: (len(calls) - calls.count(_Call.WHOLE), calls.count(_Call.WHOLE))
            for module, calls in list(self._calls.items())
        }

    def write_to(self, record: RankRecord) -> None:
        """Corrects the counts of `FitWatch`, which has an entry for each copy of a model."""
        if not self._calls:
            return
        planned = {choices.name: choices for choices in record.auto}
        record.auto = []
        for module, calls in list(self._calls.items()):
            if choices := planned.get(type(module).__name__):
                fitting = len(calls) - calls.count(_Call.TURN)
                record.auto.append(choices._replace(batches=len(calls), fitting_batches=fitting))
