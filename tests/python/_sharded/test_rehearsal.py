"""A stretch gives the values, gradients and writes of the rules that it was recorded from."""

import collections
import os

import pytest
import torch
from support.sharded import operator_samples
from torch import fx, nn
from torch.utils._pytree import tree_flatten, tree_unflatten

from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.rules.axes import TABLE
from seqsync.torch._sharded.rules.pointwise import is_pointwise


def as_graph(operator, counts):
    """Runs `operator` as a captured graph of one node. Half of the graphs have symbolic lengths."""
    from seqsync.torch._internals.symbolic import Sizes
    from seqsync.torch._sharded.compiled.graph import SplitGraph

    sizes = Sizes()
    name = getattr(operator, "__name__", "")
    writes = name.endswith("_") and is_pointwise(name)

    def run(*args, **kwargs):
        leaves, structure = tree_flatten((args, kwargs))
        tensors = list(filter(torch.is_tensor, leaves))
        lengths = {x.shape[axis] for x in tensors for axis in getattr(x, "axes", ())}
        is_symbolic = counts.total() % 2

        def node(*tensors):
            # A stretch writes only to tensors of its own.
            first = tensors[0].clone() if writes else tensors[0]
            given = iter((first, *tensors[1:]))
            values = [next(given) if torch.is_tensor(x) else x for x in leaves]
            args, kwargs = tree_unflatten(values, structure)
            return operator(*args, **kwargs)

        graph = fx.Graph()
        inputs = tuple(graph.placeholder(f"x{i}") for i in range(len(tensors)))
        for placeholder, x in zip(inputs, tensors, strict=True):
            shape = [sizes.symbol("n", n) if is_symbolic and n in lengths else n for n in x.shape]
            with sizes.faking():
                placeholder.meta["example_value"] = torch.empty(shape)
        graph.output(graph.call_function(node, inputs))
        result = SplitGraph("sample", fx.GraphModule(nn.Module(), graph), uncompiled)(*tensors)
        (_, stretches, _), _ = running.call.graphs.popitem()
        counts["in a stretch" if stretches else "by its rule"] += 1
        return tensors[0].copy_(result) if writes else result

    return run


def uncompiled(function):
    return function


def rehearsed_samples(every):
    from torch.testing._internal.common_methods_invocations import op_db

    ruled = [op for op in op_db if operator_samples.has_rule(op) and "masked." not in op.name]
    chosen = set(map(id, ruled[::every]))
    counts = collections.Counter()
    apart = collections.Counter()  # `run_apart` serves these, mostly outside a stretch

    def through(operator):
        name = getattr(operator, "name", "").replace("nn.functional.", "").replace(".", "_")
        is_apart = name in TABLE and not TABLE[name].is_plain
        return as_graph(operator, apart if is_apart else counts)

    outcomes, wrong = operator_samples.run(1, lambda op: id(op) in chosen, through)
    print(counts, apart, outcomes, *wrong, sep="\n")
    assert wrong == [] and outcomes["refused"] == 0
    assert counts["in a stretch"] > counts.total() / 3


@pytest.mark.slow
@pytest.mark.prerelease
def test_pytorchs_operator_samples_through_a_rehearsal(ranks):
    """It takes every third operator, and with EVERY=1 all."""
    ranks(rehearsed_samples, int(os.environ.get("EVERY", "3")))
