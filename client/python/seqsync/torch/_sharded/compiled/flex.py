"""Leads `flex_attention` to its rule, and keeps its kernel compiled.

    torch.compile(flex_attention)(q, k, v, score_mod)  # `q` is sharded

The function never consults `__torch_function__`. It always goes through torch.compile, which it
calls itself if the script has not. So it is intercepted there, however it was imported:

1. torch.compile takes the sharded tensors for plain ones, and captures the graph of one process.
2. That graph runs uncompiled, so each of its operators goes to its rule.
3. The rule in rules/flex.py calls a kernel that the script's backend compiles for this rank.

This needs no rehearsal, and so also works with older versions of PyTorch.
"""

from __future__ import annotations

import functools

from torch import fx

from seqsync.torch._internals import dynamo, dynamo_nodes
from seqsync.torch._sharded.dispatch import dispatch
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._sharded.operators import BY_NAME, Function
from seqsync.torch._sharded.reporting import observer

_NAME = "flex_attention"


def route_to_rule(module: fx.GraphModule, compiler: dynamo.Compiler) -> Function:
    """Gives each FlexAttention in a captured graph a compiled kernel. Returns its `forward`."""
    for node in module.graph.nodes:
        if dynamo_nodes.higher_order_name(node) == _NAME:
            kernel = compiler.kernel(dynamo_nodes.flex_kernel(node), module.graph)
            node.target = dispatcher(kernel)
    module.recompile()
    return lambda *inputs: module.forward(*inputs)


def dispatcher(kernel: Function) -> Function:
    """Returns an operator that runs `kernel` on shards, or whole if the rule declines."""

    def run_kernel(*args: object) -> object:
        with entered(None):  # torch.compile must not meet the hooks of the call
            return kernel(*args)

    def flex_attention(*args: object) -> object:
        run = functools.partial(dispatch, run_kernel, args, {}, _NAME, BY_NAME[_NAME])
        return observer.observe(_NAME, args, run)

    return flex_attention
