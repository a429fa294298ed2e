"""Entries for DeepSpeed's ZeRO-3.

It replaces `F.linear` with an autograd function. It also passes the inputs and the outputs of every
module through identity functions, whose backward methods gather and release the module's weights.
Those gathers span all ranks. So a call of an identity must leave exactly one node in the graph,
however its tensor is split, since another group may split it in another way.
"""

from __future__ import annotations

from seqsync.torch._sharded.kernels.pattern import KernelCall
from seqsync.torch._sharded.kernels.table import entry
from seqsync.torch._sharded.rules.linear import linear
from seqsync.torch._sharded.tensor import current, from_local, local_template


def _linear(kernel: KernelCall) -> object:
    """Follows the rule of `F.linear`, which also defers the logits of a head."""
    op = kernel.op
    op.call.operator = op.name
    result = linear(op)
    op.decision = None  # a remembered call of a custom function would keep its operands alive
    return result


def _identity(kernel: KernelCall) -> object:
    """Keeps the layout, and computes neither deferred logits nor a mask."""
    op = kernel.op
    (x,) = op.args
    if not local_template(x).requires_grad:
        return x
    if x.head:
        x.misses_gradient = True
        y = x.head.through(op.func)
    else:
        local = op.func(current(x).local)
        y = from_local(op.call, local, x.axes, x.placement)
    y.strides = x.strides
    return y


entry("linear.LinearFunctionForZeroStage3", "input:...* weight:**/* bias:* -> ...*", _linear)
entry("parameter_offload.PreBackwardFunctionForModule", "outputs:... -> ...", _identity)
entry("parameter_offload.PostBackwardFunctionModule", "output:... -> ...", _identity)
