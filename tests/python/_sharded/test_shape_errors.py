"""An operator that fails on shards shows the whole shapes."""

import pytest
import torch
from support.sharded.calls import host, split
from support.tiny_models import text, tiny
from torch.nn import functional as F

import seqsync.torch
from seqsync.errors import UnsupportedError

MISTAKES = {
    "linear": lambda x: F.linear(x, torch.ones(4, 9), torch.ones(4)),
    "matmul": lambda x: x @ torch.ones(9, 4),
    "add": lambda x: x + torch.ones(9),
    "add_": lambda x: x[..., :1].add_(torch.ones(9)),
    "layer_norm": lambda x: F.layer_norm(x, (9,)),
    "view": lambda x: x.view(2, 64, 3, 3),
    "cat": lambda x: torch.cat([x, x[..., :3]]),
    "conv1d": lambda x: F.conv1d(x.transpose(1, 2), torch.ones(4, 9, 3)),
}


def error_of(function, *args):
    with pytest.raises(Exception) as caught:
        function(*args)
    return type(caught.value), str(caught.value)


def mistakes():
    x = torch.ones(2, 64, 8)

    def forward():
        for name, mistake in MISTAKES.items():
            actual = error_of(mistake, split(x, (1,)))
            expected = error_of(mistake, x)
            assert actual == expected, (name, actual, expected)

    host()(forward)


def test_a_wrong_shape_gives_the_error_of_one_process(ranks):
    ranks(mistakes, workers=2)


def other_errors():
    runs = []

    class Failing(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x, error):
            runs.append(x.shape)
            raise error

    seqsync.torch.register_rule(Failing, "...* -> ...*")

    def forward():
        x = split(torch.ones(2, 64, 8), (1,), variant=1)
        kind, message = error_of(Failing.apply, x, ValueError("a wrong size"))
        assert kind is ValueError
        assert message.startswith("a wrong size\n")
        assert message.endswith("on shards; the whole shapes are [2, 64, 8]")
        assert runs == [(2, 32, 8)]

        for error in (
            torch.cuda.OutOfMemoryError("no room"),
            RuntimeError("DefaultCPUAllocator: can't allocate memory"),
            UnsupportedError("not supported"),
            StopIteration("done"),
        ):
            expected = type(error), str(error)
            assert error_of(Failing.apply, x, error) == expected

    host()(forward)


@pytest.mark.prerelease
def test_custom_code_gets_a_note_and_other_errors_pass(ranks):
    ranks(other_errors, workers=2)


def wrong_mlp():
    model = tiny()
    model.model.layers[0].mlp.down_proj = torch.nn.Linear(9, 32)
    with pytest.raises(RuntimeError, match=r"LlamaMLP on shards; the whole shapes are .1, 64, 32"):
        seqsync.torch.parallelize(model)(**text(1, 64))


@pytest.mark.prerelease
def test_a_module_that_runs_on_plain_shards_names_the_whole_shapes(ranks):
    ranks(wrong_mlp)
