"""Completes the gradients of tensors from outside the model that meet a sharded tensor.

    probe = nn.Linear(width, 2)  # no part of the parallelized model
    probe(model(ids).last_hidden_state).sum().backward()

Each rank sees only the gradient of its own tokens. That is averaged for the model's parameters,
but nothing would average it for a head beside the model or a tensor in a closure. A hook on a
parameter runs before that averaging, so such a parameter counts as one from outside. So does
an activation that the model has as a plain tensor, whose hooks seqsync does not see.

`guard` averages the gradient of such an operand. To tell whether it must, it searches the autograd
graph behind the operand, and leaves marks on the nodes so that later searches end early.
"""

from __future__ import annotations

import weakref
from collections import deque
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from seqsync.torch._internals import compat, fsdp1, tree
from seqsync.torch._sharded.call import SplitCall, running

_COVERED = "seqsync"  # marks an autograd node whose gradient needs no further averaging
_AVERAGED = "seqsync averaged"  # marks one that `guard` has made
_EXPOSED = "seqsync exposed"  # marks one whose gradient the script may read unseen
_FROM_PARAMETERS = "seqsync whole"  # marks one that gets only the gradient of this rank's tokens
_RECEIVED = "seqsync received"  # marks a turn's copy of an argument or an attribute


def _marks(node: Any) -> dict[str, Any]:
    """Returns the metadata of an autograd node, which PyTorch's types declare as a method."""
    metadata: dict[str, Any] = node.metadata
    return metadata


def mark_covered(x: Tensor) -> Tensor:
    """Marks `x` as a tensor whose gradient needs no further averaging, and returns it."""
    node = x.grad_fn
    if node is not None:
        _marks(node)[_COVERED] = weakref.ref(running.call) if running.call else None
    return x


def expose(x: Tensor) -> Tensor:
    """Marks the plain, whole `x`, so that it and its results get the gradients of one process."""
    if type(x) in compat.PLAIN and x.grad_fn is not None:
        _marks(x.grad_fn)[_EXPOSED] = True
    return x


def before_hook(x: Tensor) -> None:
    """Prepares for a hook of the model on the plain `x`, which may come from parameters."""
    if running.call is None or running.script_hook:
        return
    if type(x) is not Tensor or x.grad_fn is None:
        return
    if gets_part(x.grad_fn):
        running.call.group.average_gradient(x)
    else:
        expose(x)


def gets_part(node: Node) -> bool:
    """Whether the result of `node` may have met a shard, and gets this rank's gradient only."""
    marks = _marks(node)
    return _FROM_PARAMETERS in marks or (_COVERED in marks and _EXPOSED not in marks)


def mark_received(x: Tensor) -> Tensor:
    """Marks `x` as a copy of one of the script's tensors, and returns it."""
    if x.grad_fn is not None:
        _marks(x.grad_fn)[_RECEIVED] = True
    return x


def is_received(node: Node) -> bool:
    return _RECEIVED in _marks(node)


def is_from_parameters(x: Tensor) -> bool:
    """Whether the plain `x` follows from parameters alone, and has met a shard."""
    return x.grad_fn is not None and _FROM_PARAMETERS in _marks(x.grad_fn)


def is_exposed(x: Tensor) -> bool:
    return x.grad_fn is not None and _EXPOSED in _marks(x.grad_fn)


def guard(call: SplitCall, x: Tensor, written: bool = False) -> Tensor:
    """Returns the plain `x`, or a copy that passes the whole gradient back to it.

    An operand that is `written` cannot be replaced by a copy, so it gets the hook itself.
    """
    gets_gradient = x.requires_grad and torch.is_grad_enabled()
    if not gets_gradient or _is_covered(call, x):
        return x
    on_all_ranks = running.script_hook is None or running.script_hook.is_common
    is_outside_parameter = isinstance(x, nn.Parameter) and id(x) not in call.hooked
    if call.in_forward and on_all_ranks and is_outside_parameter:
        call.outside_parameters.add(x)  # lets the ranks check that their values are equal
    if written:
        if not is_exposed(compat.base_of(x)):  # else its later uses average the gradient
            call.group.average_gradient(x)
        return x
    # A hook, unlike the backward pass of `replicate`, also averages a second derivative.
    # And a custom function would turn a missing gradient into zeros, which weight decay acts on.
    copy = torch.clone(x)
    call.group.average_gradient(copy)
    _marks(copy.grad_fn)[_AVERAGED] = True
    return mark_covered(copy)


def is_parameter(call: SplitCall, x: Tensor) -> bool:
    """Whether `x` is a parameter of the model. FSDP replaces them while a module runs."""
    if id(x) not in call.parameters and isinstance(x, nn.Parameter):
        if fsdp1.is_managed(x) and fsdp1.is_accepted(call.context.module):
            return True
        if not _find_in_tables(call, x):  # A table may be new.
            call.parameter_tables = deque(tree.listed_tables(call.context.module))
            return _find_in_tables(call, x)
    return id(x) in call.parameters


def _find_in_tables(call: SplitCall, x: Tensor) -> bool:
    """Goes on where the last search has ended, since layers mostly run in the order of tables."""
    tables = call.parameter_tables
    for _ in range(len(tables)):
        call.parameters.update(map(id, tables[0].values()))
        if id(x) in call.parameters:
            return True
        tables.rotate(-1)
    return False


def _is_covered(call: SplitCall, x: Tensor) -> bool:
    """Whether each path back from `x` ends at a parameter of the model or at a covered node."""
    if x.grad_fn is None:
        return is_parameter(call, x) and id(x) not in call.hooked
    if not running.call and call.is_part:
        # Between two calls, seqsync sees neither hooks nor custom functions on plain tensors.
        return _AVERAGED in _marks(x.grad_fn)
    pending = [x.grad_fn]
    seen = set()
    while pending:
        node = pending.pop()
        is_covered = _is_node_covered(call, node)
        if is_covered is False:
            return False
        if is_covered is None and node not in seen:
            seen.add(node)
            pending += [earlier for earlier, _ in node.next_functions if earlier is not None]
    for node in seen:
        _marks(node)[_FROM_PARAMETERS] = True
    mark_covered(x)
    return True


def _is_node_covered(call: SplitCall, node: Node) -> bool | None:
    """Answers for a leaf or a marked node. Returns None if the nodes before it decide."""
    if hasattr(node, "variable"):
        return _is_covered(call, node.variable)
    marks = _marks(node)
    if _EXPOSED in marks:
        return False
    if _COVERED not in marks:
        # The mean of rounded parts is far from the rounded mean, so the mean must come first.
        return False if compat.is_cast_to_float8(node) else None
    if not running.call:
        return True
    # The output of another call is an input like any other.
    marking_call = marks[_COVERED]
    return marking_call is not None and marking_call() is running.call
