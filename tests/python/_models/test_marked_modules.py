"""A module that is marked with `in_place=True` gives the numbers of one process, or an error."""

import copy
import pickle
import types
import warnings

import pytest
import torch
from support.parity import assert_close, assert_same_gradients
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import seqsync
from seqsync.errors import SeqsyncWarning
from seqsync.torch import explain, parallelize, register_rule

ROWS = "...* -> ...*"
OUTSIDE = torch.ones((), requires_grad=True)


class Layer(nn.Module):
    def __init__(self, body):
        super().__init__()
        self.block = Block()
        self.body = body

    def forward(self, x, table=None):
        y = self.body(self, x)
        return y if table is None else y @ table.T


class Block(nn.Module):
    """A script may call a module with submodules in place of the model, so seqsync wraps it."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(8, 8)

    def forward(self, x):
        return self.linear(x).tanh()


class Model(nn.Module):
    def __init__(self, body, use):
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Linear(2, 8)
        self.table = nn.Parameter(torch.randn(40, 8))
        self.layer = Layer(body)
        self.use = use

    def forward(self, x):
        return self.use(self, self.embed(x)).cumsum(1).square().mean()


def block(layer, x):
    return layer.block(x)


def directly(model, x):
    return model.layer(x)


def compare(body=block, use=directly, pattern=ROWS, change=lambda model: model):
    model, reference = Model(body, use), Model(body, use)
    register_rule(model.layer, pattern, in_place=True)
    model = parallelize(change(model))
    x = torch.randn(1, 41, 2)
    with warnings.catch_warnings():
        warnings.simplefilter("error", SeqsyncWarning)
        losses = [each(x) for each in (model, reference)]
        for loss in losses:
            loss.backward()
    assert_close(*losses)
    assert_same_gradients(model, reference)
    assert not explain(model).gathers


def equal_cases():
    compare(change=copy.deepcopy)
    compare(change=lambda model: pickle.loads(pickle.dumps(model)))
    compare(
        use=lambda model, x: model.layer(table=model.table * 2, x=x), pattern="...*, ** -> ...*"
    )
    for reentrant in False, True:
        options = {"use_reentrant": reentrant}
        compare(use=lambda model, x, options=options: checkpoint(model.layer, x, **options))
        compare(body=lambda layer, x, options=options: checkpoint(layer.block, x, **options))


def test_copies_keywords_and_checkpoints(ranks):
    ranks(equal_cases)


def refused_cases():
    cases = [
        ("draws random numbers", ROWS, lambda layer, x: F.dropout(x)),
        ("writes to an argument", ROWS, lambda layer, x: x.mul_(2)),
        ("from outside the model", ROWS, lambda layer, x: x * OUTSIDE),
        ("do not fit", ROWS, lambda layer, x: types.SimpleNamespace(y=x)),
        ("do not fit", ROWS, lambda layer, x: {"y": x}),
        ("do not fit", f"{ROWS}, +", lambda layer, x: (x, x.shape[1])),
    ]
    for message, pattern, body in cases:
        with pytest.raises(seqsync.UnsupportedError, match=message):
            compare(body, pattern=pattern)


@pytest.mark.prerelease
def test_what_would_differ_between_the_ranks_is_refused(ranks):
    ranks(refused_cases)


class Settings(dict):
    __getattr__ = dict.__getitem__


def own_configs():
    unused = types.SimpleNamespace(tp_size=2)
    for config in Settings(), types.SimpleNamespace(distributed_config=unused):
        model = nn.Linear(2, 2)
        model.config = config
        assert parallelize(model) is model


@pytest.mark.prerelease
def test_a_config_of_the_script_says_nothing_of_other_parallelism(ranks):
    ranks(own_configs)
