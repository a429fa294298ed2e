"""Follows a script with helpers: the memory of each helper, and the calls that they serve.

As under `auto`, a call that would run whole is split all the same; _fits.py says why.
"""

from __future__ import annotations

import dataclasses
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from seqsync._launching.helpers import pid_of_script
from seqsync._patching import after_import, around, calling_first
from seqsync.compare.probe import _memory, facts
from seqsync.compare.records import AutoChoices, HelperRecord, PeakPhase, RankRecord

Function = Callable[..., Any]


def record_memory(folder: str) -> None:
    """Has this helper write its peak before the script can end a pass, since both are killed."""

    def write(rank: int) -> None:
        record = facts.new_record()
        _memory.end_of(PeakPhase.FORWARD)
        _memory.write_to(record)
        helper = HelperRecord(
            record.gpu, record.peak_bytes, record.reserved_bytes, record.outside_bytes
        )
        helper.write(folder, pid_of_script(), rank)

    def patch(backward: Any) -> None:
        writing = calling_first(lambda: write(backward.process.group.rank))
        backward.confirm = around(backward.confirm, writing)

    after_import("seqsync.torch._single.backward", patch)


@dataclasses.dataclass
class _Counts:
    """Counts the training calls of a module. seqsync's own counts lack the short ones."""

    calls: int = 0
    split: int = 0
    unforced: int = 0  # of the split ones
    model: Any = None  # seqsync's `Model`, from its first split call on
    is_forced: bool = False  # the latest call, also one without gradients
    is_short: bool = False  # a call had too few tokens for a split, although predicted to have more
    has_other_masks: bool = False


class CallWatch:
    """Forces the splits of the script's calls, and counts them."""

    def __init__(self, compares_calls: bool) -> None:
        self.split_calls = 0  # of all models
        self._compares_calls = compares_calls  # so those without gradients count too
        self._counts: weakref.WeakKeyDictionary[nn.Module, _Counts] = weakref.WeakKeyDictionary()
        self._calls: Any = None  # `_single/calls.py`, which a plain run never imports
        self._run: Any = None
        self._has_whole_inference = False

    def install(self, calls: Any) -> None:
        self._calls = calls
        decision = calls.decision
        calls.is_longer_than_prompt = around(calls.is_longer_than_prompt, self._may_be_long)
        calls.is_long_call = around(calls.is_long_call, self._count)
        decision.decide = around(decision.decide, self._decide)
        decision.decide_for_vae = around(decision.decide_for_vae, self._decide_for_vae)
        calls.split_call.run = around(calls.split_call.run, self._split)

    def _may_be_long(self, original: Function, inputs: Any) -> bool:
        """A prompt consists of token IDs."""
        tensors = self._calls.tensors_of(inputs).items()
        floats = {name: x for name, x in tensors if x.is_floating_point()}
        return bool(original(inputs) or self._calls.has_long_input(floats))

    def _count(
        self, original: Function, run: Any, module: nn.Module, vae_method: str, inputs: Any
    ) -> Any:
        self._run = run
        counts = self._counts.setdefault(module, _Counts())
        counts.calls += self._is_counted(module, inputs) and not self._calls.compat.in_backward()
        return original(run, module, vae_method, inputs)

    def _is_counted(self, module: nn.Module, inputs: Any) -> bool:
        return self._compares_calls or bool(self._calls.trains(module, inputs))

    def _decide(
        self, original: Function, run: Any, model: Any, module: nn.Module, inputs: Any
    ) -> Any:
        found = original(run, model, module, inputs)
        is_forced = not found.reason.is_split and (
            torch.is_grad_enabled() or self._calls.is_longer_than_prompt(inputs)
        )
        self._counts[module].is_forced = is_forced
        if is_forced:
            found.reason = self._calls.decision.SplitReason.UNMEASURED
        return found

    def _decide_for_vae(
        self, original: Function, run: Any, model: Any, vae: nn.Module, *args: Any
    ) -> Any:
        found = original(run, model, vae, *args)
        self._counts[vae].is_forced = self._compares_calls and not found.reason.is_split
        if self._counts[vae].is_forced:
            found.reason = self._calls.decision.SplitReason.UNMEASURED
        self._has_whole_inference |= not found.reason.is_split
        return found

    def _split(
        self,
        original: Function,
        model: Any,
        module: nn.Module,
        found: Any,
        most_whole_tokens: int,
        inputs: Any,
        forward: Function,
    ) -> Any:
        """Lets the split of a short call begin at few tokens. A long one keeps its own limit."""
        counts = self._counts[module]
        if counts.is_short or found.tokens <= most_whole_tokens:
            most_whole_tokens = self._calls.MIN_TOKENS
        dropout = self._calls.process.context.runtime.dropout
        other_masks = dropout.other_masks
        result = original(model, module, found, most_whole_tokens, inputs, forward)
        counts.model = model
        counts.has_other_masks |= dropout.other_masks > other_masks
        self.split_calls += bool(model.latest.flops["split"])
        if not model.latest.flops["split"]:
            counts.is_short = True
        elif self._is_counted(module, inputs):
            counts.split += 1
            counts.unforced += not counts.is_forced
        return result

    def write_to(self, record: RankRecord) -> None:
        served = [(module, x) for module, x in list(self._counts.items()) if x.model]
        if not served:
            return
        served.sort(key=lambda pair: pair[1].model.name)
        record.has_whole_inference = self._has_whole_inference
        record.models = []
        record.auto = []
        for module, counts in served:
            model = counts.model
            report = model.record.report(module, model.latest)
            batches = counts.split, counts.calls - counts.split
            record.models.append(
                facts.split_model(module, model.record, report, batches, counts.has_other_masks)
            )
            if counts.calls:
                numbers = self._run.size(), counts.calls, counts.calls - counts.unforced
                record.auto.append(AutoChoices(model.name, *numbers, self._run.threshold()))
        modules = [module for module, _ in served]
        record.rounding_precision = facts.precision_of_split([self._calls.process.context], modules)
