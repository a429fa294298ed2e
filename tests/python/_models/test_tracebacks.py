"""The traceback of an exception in a model has the frames of one process, and few others."""

import gc
import multiprocessing
import traceback
import weakref

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import seqsync.torch

# A rank that fails first ends the job. The other would get that error if it were in a collective.
BOTH_RANKS = multiprocessing.get_context("fork").Barrier(2, timeout=120)


class Block(nn.Module):
    def __init__(self, action):
        super().__init__()
        self.linear = nn.Linear(8, 8)
        self.action = action

    def forward(self, x):
        return self.action(self.linear(x))


def nested(action):
    return Block(Block(Block(action)))


def batch():
    return torch.ones(1, 64, 8)


def wrong_shape(x):
    BOTH_RANKS.wait()
    return x @ torch.ones(5, 3)


@torch.compiler.disable
def raises(x):
    BOTH_RANKS.wait()
    raise RuntimeError("from the model")


def raises_with_cause(x):
    try:
        wrong_shape(x)
    except RuntimeError as error:
        raise RuntimeError("from the model") from error


class Kernel(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        raises(x)


def in_custom_function(x):
    return Kernel.apply(x)


def in_checkpoint(x):
    return checkpoint(wrong_shape, x, use_reentrant=False)


def frames_of_failure(model):
    with pytest.raises(RuntimeError) as caught:
        model(batch())
    frames = traceback.extract_tb(caught.tb)
    if cause := caught.value.__cause__:
        frames += traceback.extract_tb(cause.__traceback__)
    return [(frame.filename, frame.lineno) for frame in frames]


def added_frames(action):
    expected = frames_of_failure(nested(action))
    actual = frames_of_failure(seqsync.torch.parallelize(nested(action)))
    assert in_this_file(actual) == in_this_file(expected)
    return len(actual) - len(expected)


def in_this_file(frames):
    return [line for file, line in frames if file == __file__]


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "action", [wrong_shape, raises, raises_with_cause, in_custom_function, in_checkpoint]
)
def test_few_frames_are_added(ranks, action):
    # The outermost frame of seqsync, its wrapper, and the frame that runs the failing operator.
    # Under a hook, PyTorch itself takes one more frame to call each of the three blocks.
    assert max(ranks(added_frames, action)) <= 3 + 3


def frames_after_the_call():
    output = seqsync.torch.parallelize(nn.Linear(8, 64))(torch.ones(1, 8192, 8))
    assert type(output) is not torch.Tensor
    with pytest.raises(RuntimeError) as caught:
        wrong_shape(output)
    return sum("/seqsync/torch/" in frame.filename for frame in traceback.extract_tb(caught.tb))


def test_an_error_in_the_scripts_own_loss_has_few_frames_too(ranks):
    # `__torch_function__`, `on_function`, and the frame that runs the operator
    assert ranks(frames_after_the_call) == [3, 3]


@pytest.mark.prerelease
def test_a_variable_keeps_all_frames(ranks):
    assert min(ranks(added_frames, wrong_shape, env={"SEQSYNC_TRACEBACK": "1"})) > 20


def frees_frames():
    references = []

    def fail(x):
        activation = torch.ones(3)
        references.append(weakref.ref(activation))
        raise RuntimeError("from the model")

    model = seqsync.torch.parallelize(nested(fail))
    gc.disable()
    try:
        model(batch())
    except RuntimeError:
        pass
    return [reference() is None for reference in references]


@pytest.mark.prerelease
def test_a_caught_exception_frees_its_frames_without_the_collector(ranks):
    assert ranks(frees_frames) == [[True], [True]]
