"""Checks both passes of a parallelized model for values that differ between the ranks.

    x = x * torch.rand(width, generator=self.noise)     # each rank has its own seed

The ranks have compared their inputs and weights, but the model may read anything else too. A turn
makes the same checks itself, since it also compares a repeated pass with the first one.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from seqsync.torch._core.structure import tensors_of
from seqsync.torch._models.call import collectives, late_hooks
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import SplitCall, source_line
from seqsync.torch._sharded.interop import new_memory
from seqsync.torch._sharded.operand_check import Arithmetic, Operands
from seqsync.torch._sharded.operand_log import OperandLog
from seqsync.torch._sharded.tensor import Sharded, full_tensor, is_split
from seqsync.torch._sharded.unseen_writes import UnseenWrites, is_saved_result


class CallChecks:
    """Checks one `call` of `module`. The call keeps this object for its backward passes."""

    def __init__(
        self, call: SplitCall, module: nn.Module, device: torch.device, arithmetic: Arithmetic
    ) -> None:
        self._call = weakref.proxy(call)
        self._name = type(module).__name__
        self._line = source_line()
        self._device = device
        self._arithmetic = arithmetic
        self._log = OperandLog(call.runtime.weights.log_names)
        self._forward: Operands | None = None
        self._is_forward_due = False
        self._has_begun_backward = False
        self._writes = UnseenWrites()

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Surrounds the model's code."""
        collectives.refuse_sums()
        zeroed = new_memory.zeroed(self._call.runtime, self._call.options)
        with operand_log.recording(self._log), zeroed:
            yield

    def end_forward(self, module: nn.Module, inputs: list[Tensor], result: object) -> None:
        """Checks the forward pass, unless that would wait for the GPU amid a step. Collective."""
        outputs = list(tensors_of(result).values())
        whole = [x for x in outputs if not (type(x) is Sharded and (is_split(x) or x.compute))]
        whole = list(map(full_tensor, whole))
        # Any other output may differ, as a time does. Each rank then has one process's value.
        self._forward = self._ended(self._log, [x for x in whole if x.requires_grad])
        self._call.runtime.weights.operands = self._log.weights
        self._is_forward_due = True
        trains = any(x.requires_grad for x in outputs)
        if trains:
            self._call.backward_log = self._log.for_backward()
            self._writes = UnseenWrites([*inputs, *filter(is_saved_result, whole)])
            late_hooks.refuse(module, whole)
        # An elastic job may have other ranks by the next call.
        if not trains or self._device.type != "cuda" or self._call.runtime.min_ranks:
            self._check_forward()

    def before_next_call(self) -> None:
        """Checks a call that may never get a backward pass. Collective."""
        if not self._has_begun_backward:  # That pass may have failed on only some ranks.
            self._check_forward()

    def before_backward(self) -> None:
        self._has_begun_backward = True
        self._writes.compare()

    def after_backward(self) -> None:
        """Checks both passes, before the optimizer can use their gradients. Collective."""
        self._check_forward()
        if log := self._call.backward_log:
            self._call.backward_log = self._log.for_backward()
            self._check(self._ended(log, []))
        self._writes.check(self._line)

    def _check_forward(self) -> None:
        is_due, self._is_forward_due = self._is_forward_due, False
        if is_due and self._forward:
            self._check(self._forward)

    def _ended(self, log: OperandLog, outputs: list[Tensor]) -> Operands:
        log.add_outputs(self._name, outputs, self._line)
        return Operands(log, self._device, self._arithmetic, self._forward)

    def _check(self, operands: Operands) -> None:
        operands.check(self._call.group, in_turn=False, may_differ=self._call.has_read_shards)
