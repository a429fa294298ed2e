"""Gives a backward pass inside the model's call the gradients of one process.

    fast = self.memory.clone()
    (grad,) = torch.autograd.grad(error(x @ fast), fast)  # as in test-time training

`fast` is plain, so no rule sees this, and autograd finds the gradient of this rank's tokens only.
Every way to begin a pass ends in one function of `torch.autograd`, which a split call wraps.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from seqsync._graphs import walk
from seqsync.torch._internals import compat
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import SplitCall, is_bypassed, refuse, running, source_line
from seqsync.torch._sharded.rules import gradients
from seqsync.torch._sharded.semantics import foreign


@compat.uncompiled
def run(
    engine: Callable[..., Any],
    roots: Sequence[Any],
    grads: Sequence[Tensor | None],
    retains_graph: bool,
    creates_graph: bool,
    inputs: Sequence[Any],
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Takes the place of `engine`. The `roots` and `inputs` are tensors or gradient edges."""
    call = running.call
    is_common = running.script_hook is None or running.script_hook.is_common
    if call is None or is_bypassed() or not is_common:
        return engine(roots, grads, retains_graph, creates_graph, inputs, *args, **kwargs)

    if log := operand_log.active.log:
        log.has_inner_backward = True
    # A rule has replaced the sharded tensors among `roots` and `inputs`, if PyTorch has asked it.
    unseen = [x for x in inputs if id(x) not in gradients.replaced.inputs]
    plain_inputs = tuple(gradients.plain_inputs(inputs))
    arguments = roots, grads, retains_graph, creates_graph, plain_inputs, *args
    if kwargs["accumulate_grad"]:
        with _accumulating_means(call, roots, inputs, unseen):
            return engine(*arguments, **kwargs)

    readers = {id(x): _reader(call, x) for x in unseen}
    found = []
    for x, grad in zip(inputs, engine(*arguments, **kwargs), strict=True):
        read = readers.get(id(x))
        # No collective takes a batch of gradients, so such a pass has met no shard.
        is_ready = grad is None or compat.is_batch_of_gradients(grad)
        found.append(grad if is_ready or read is None else read(grad))
    return tuple(found)


def _reader(call: SplitCall, x: Any) -> Callable[[Tensor], Tensor] | None:
    """Returns what makes the gradient of the input `x` that of one process, unless it is so."""
    if isinstance(x, Tensor):
        node = x.grad_fn
    elif read := gradients.reader_of_edge(x.node, x.output_nr):
        return read
    else:
        node = x.node
        x = getattr(node, "variable", None)
    is_weight = x is not None and foreign.is_parameter(call, x)
    return call.group.mean if is_weight or (node and foreign.gets_part(node)) else None


def _accumulating_means(
    call: SplitCall, roots: Sequence[Any], inputs: Sequence[Any], unseen: Sequence[Any]
) -> contextlib.ExitStack:
    """Returns the block for a pass that adds to `.grad`, which the model may read at once."""
    first = [x for x in inputs or roots if not isinstance(x, Tensor) or x.requires_grad]
    nodes = list(map(compat.first_node, first) if inputs else walk(map(compat.first_node, first)))
    leaves = [node.variable for node in nodes if hasattr(node, "variable")]
    weights = [x for x in leaves if foreign.is_parameter(call, x)]
    if turn := running.turn:
        has_weights = weights or not {*map(id, leaves)}.isdisjoint(map(id, turn.weights))
        if has_weights or any(map(foreign.is_received, nodes)):
            refuse(
                f"backward() at {source_line()} adds to the gradients of the model's weights, "
                "arguments or attributes, and would do so in each turn",
                "use torch.autograd.grad",
            )

    for x in unseen:
        if isinstance(x, Tensor) and not x.is_leaf:
            x.retain_grad()  # PyTorch does so too, but goes around seqsync
    hooks = contextlib.ExitStack()
    for x in weights:  # DDP and FSDP would average them only in the script's pass
        hooks.enter_context(call.group.average_gradient(x))
    return hooks
