"""Runs the operators that write to a tensor, so that all views of that tensor see the write.

x.mul_(2)               # each rank writes to its shard
torch.add(a, b, out=x)  # no rule applies, so `x` and its views become whole first
"""

from __future__ import annotations

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded.evaluate import apply_rule, run_whole
from seqsync.torch._sharded.logits import combined
from seqsync.torch._sharded.operators import Op, Rule, tensors_in
from seqsync.torch._sharded.semantics import foreign, views
from seqsync.torch._sharded.tensor import Sharded, is_split

_ASSIGNMENTS = {
    f"__{name}__"
    for name in """setitem iadd isub imul itruediv idiv ifloordiv imod ipow iand ior ixor
    ilshift irshift""".split()
}


def works_in_place(name: str) -> bool:
    """Whether PyTorch's operator of this name writes to its first argument."""
    return name in _ASSIGNMENTS or (name.endswith("_") and not name.endswith("__"))


def written_tensors(op: Op) -> list[Tensor]:
    """Returns the tensors that `op` is known to write to."""
    arguments = [op.kwargs.get("out")]
    if op.writes:
        arguments.extend(op.args[:1])
    return tensors_in(arguments, [])


def run_in_place(op: Op, rule: Rule | None, targets: list[Tensor]) -> object:
    """Returns the result of `op`, which writes to `targets`."""
    x = targets[0]
    operands = op.operands()
    adds_history = torch.is_grad_enabled() and any(y.requires_grad for y in operands)
    writes_first_only = op.writes and len(targets) == 1
    if writes_first_only and is_split(x) and x.head and combined.write(op, x) is x:
        return x
    if rule and writes_first_only and is_split(x) and views.can_write_shards(x, adds_history):
        result = apply_rule(op, rule, in_place=True)
        if result is not NotImplemented:
            views.written(x)
            return result
    return _write_whole(op, operands, targets)


def _write_whole(op: Op, operands: list[Tensor], targets: list[Tensor]) -> object:
    """Makes the targets whole for good, and then runs `op` as one process would."""
    sharded_targets = [x for x in targets if type(x) is Sharded]
    for target in sharded_targets:
        for member in views.members(target):
            member.is_attached = False
        views.make_whole(target)
    result, _ = run_whole(op, operands)
    for target in sharded_targets:
        views.follow(target)
    for x in targets:
        if type(x) in compat.PLAIN:
            foreign.expose(compat.base_of(x))
    return result
