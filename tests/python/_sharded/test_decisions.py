"""An operator whose decision is remembered does what its rule did the first time."""

import functools
import weakref
from unittest import mock

import pytest
import torch
from support.sharded import operator_samples, random_programs
from support.sharded.calls import host, split
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode

from seqsync.torch import whole
from seqsync.torch._sharded import decisions
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.interop.entry import wrap_whole
from seqsync.torch._sharded.semantics import results


class Operators(TorchDispatchMode):
    """Lists the operators that selective checkpointing would see."""

    def __init__(self):
        super().__init__()
        self.seen = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.seen.append(func)
        return func(*args, **(kwargs or {}))


def layer(x, weight, angles, modulation):
    shift, scale = (modulation + 1).chunk(2, -1)
    y = F.linear(F.layer_norm(x, (4,)) * scale + shift, weight).contiguous()
    y = y.view(2, 24, 2, 2).transpose(1, 2)
    return torch.cat([-y[..., 1:], y[..., :1]], -1) * angles + y


def second_layer_asks_no_rule(axes):
    call = running.call
    runs = []
    for seed in range(2):
        torch.manual_seed(seed)
        x, weight, angles, modulation = map(torch.randn, [(2, 24, 4), (4, 4), (24, 2), (2, 1, 8)])
        operands = split(x, axes), weight, angles, wrap_whole(call, modulation)
        call.flops.clear()
        with mock.patch.object(results, "compute", wraps=results.compute) as compute:
            with Operators() as operators:
                actual = layer(*operands)
        assert compute.called == (seed == 0)
        runs.append((operators.seen, dict(call.flops)))
        expected = layer(x, weight, angles, modulation)
        assert actual.stride() == expected.stride()
        torch.testing.assert_close(whole(actual), expected)
    assert runs[0] == runs[1]


def similar_arguments_differ():
    plain = torch.arange(96.0).view(2, 12, 4)
    for axes, variant in ((1,), 0), ((1,), 2), ((2,), 0):
        x = split(plain, axes, variant)
        for index in 1, True, (1,), [1], slice(1), torch.tensor(0), torch.tensor(1):
            torch.testing.assert_close(whole(x[index]), plain[index])
        for dim in map(torch.tensor, range(3)):
            torch.testing.assert_close(whole(x.unsqueeze(dim)), plain.unsqueeze(dim))


def table_is_bounded_and_keeps_no_tensor():
    running.call.decisions.clear()
    x = split(torch.ones(12, 4), (0,))
    with mock.patch.object(decisions, "REMEMBERED_MAX", 8):
        for number in range(20):
            (x + number).transpose(0, 1)
            assert 0 < len(running.call.decisions) <= 8
    shard = weakref.ref(x.local)
    del x
    assert shard() is None


def all_checks():
    model = host()
    for axes in (1,), (0, 1):
        model(functools.partial(second_layer_asks_no_rule, axes))
    model(similar_arguments_differ)
    model(table_is_bounded_and_keeps_no_tensor)


def test_remembered_decisions(ranks):
    ranks(all_checks)


def twice(function):
    """In a model call, `function` runs again after one of the ranks has forgotten its decisions."""

    def run(*args):
        if running.call:
            function(*args)
            if running.call.group.rank == 0:
                running.call.decisions.clear()
        return function(*args)

    return run


def repeated_programs():
    with mock.patch.object(random_programs, "run", twice(random_programs.run)):
        random_programs.programs(range(60))


@pytest.mark.prerelease
def test_repeated_random_programs(ranks):
    ranks(repeated_programs)


def repeated_samples():
    with mock.patch.object(operator_samples, "outcome", twice(operator_samples.outcome)):
        return operator_samples.with_rules(part=None)


@pytest.mark.slow
@pytest.mark.prerelease
def test_repeated_operator_samples(ranks):
    for counts, wrong in ranks(repeated_samples):
        assert wrong == [] and counts["refused"] == 0 and counts["right"] > 333, counts
