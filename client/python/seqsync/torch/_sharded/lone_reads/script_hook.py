"""The time during which a hook of the script runs inside a pass of the model.

    if rank() == 0:
        layer.register_forward_hook(lambda module, args, output: print(output.norm()))

As after a call, the ranks compare each operator then, and those without the hook serve the others
until it ends (see `reads.py`). If they differ, the hook gets a whole copy of the tensor.
"""

from __future__ import annotations

import contextlib
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.lone_reads import reads
from seqsync.torch._sharded.tensor import Sharded, ViewFamily, full_tensor, is_split, version_of
from seqsync.torch._transport.memory import checksums


class Copy(NamedTuple):
    whole: Tensor
    marks: object  # `_marks_of_writes` when it was made


def _marks_of_writes(x: Tensor) -> object:
    """Returns what a write to `x` changes. PyTorch counts none that goes through NumPy."""
    return compat.version(x), compat.unrecorded(checksums)([x]) if x.is_cpu else None


class ScriptHook:
    """Begins before the hook gets `tensors`. Unless `is_common`, some ranks lack the hook."""

    def __init__(self, call: SplitCall, tensors: list[Tensor], is_common: bool) -> None:
        self.call = call
        self._tensors = tensors
        self._versions = list(map(version_of, tensors))
        self.copies: dict[ViewFamily, Copy] = {}
        self.is_common = True  # all ranks have made the same operators in it
        self._log: list[Any] = []  # the entries of operand_log.py, once the hook has added one
        self._first_entry = 0
        self._exit = contextlib.ExitStack()
        reads.share(tensors)
        self._outer = running.script_hook  # a forward hook may start a backward pass
        running.script_hook = self
        call.reads.in_hook = True
        if not is_common:
            self._diverge()

    def add_copy(self, family: ViewFamily, whole: Tensor) -> None:
        self.copies[family] = Copy(whole, _marks_of_writes(whole))
        self._diverge()

    def before_entry(self, log: list[Any]) -> None:
        """Notes where the operators of this hook begin in the `log`."""
        if self._log is not log:
            self._log = log
            self._first_entry = len(log)

    def _diverge(self) -> None:
        """Notes that the ranks make different operators from here on."""
        self.is_common = False
        # A checkpoint recomputes up to the last tensor that it has seen saved. All ranks must stop
        # at the same operator, so it must not see those of this hook.
        hooks = torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda x: x)
        self._exit.enter_context(hooks)

    def close(self) -> None:
        running.script_hook = self._outer
        self.call.reads.in_hook = self._outer is not None
        self._exit.close()

    def end(self, results: list[Tensor]) -> list[Tensor]:
        """Checks that all ranks change the same. The model goes on with `results`. Collective.

        If the ranks' operators have differed, only the values can show whether their changes do.
        It then returns the whole tensors that the hook may have changed, for the operand log.
        """
        written = {
            family: copy.whole
            for family, copy in self.copies.items()
            if _marks_of_writes(copy.whole) != copy.marks
        }
        is_replaced = list(map(id, results)) != list(map(id, self._tensors))
        is_written = list(map(version_of, self._tensors)) != self._versions
        changes = is_replaced, is_written, len(written)
        is_common = self.is_common
        operators = [(x.name, x.line) for x in self._log[self._first_entry :]]
        try:
            is_common &= self.call.reads.end_hook(changes, (is_common, operators))
        finally:
            self.close()
        if not is_common:  # A hook may read on some ranks only, as for a log.
            del self._log[self._first_entry :]
        for family, whole in written.items():
            with torch.set_grad_enabled(torch.is_grad_enabled() and whole.requires_grad):
                family.root.copy_(whole)
        if is_common or not any(changes):
            return []
        return [*written.values(), *(full_tensor(x) for x in results if _is_whole(x))]


def _is_whole(x: Tensor) -> bool:
    """Returns False for a deferred tensor too, which has no values yet."""
    return not (type(x) is Sharded and (is_split(x) or x.compute))
