"""Each supported PyTorch shows the tensors of a graph, from which the memory is predicted."""

import pytest
import torch
from torch.utils.checkpoint import checkpoint

from seqsync import _patches
from seqsync.torch._internals import compat
from seqsync.torch._sharded.reporting.activations import Measurement

pytestmark = pytest.mark.oldest


class Square(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x, None)
        return x * x

    @staticmethod
    def backward(ctx, grad):
        return 2 * ctx.saved_tensors[0] * grad


def addresses(*tensors):
    return [x.data_ptr() for x in tensors]


def test_it_finds_operands_and_results_until_they_are_freed():
    x = torch.randn(4, requires_grad=True).tanh()
    y = Square.apply(x)
    assert addresses(*compat.saved_by(x.grad_fn)) == addresses(x)
    assert addresses(*compat.saved_by(y.grad_fn)) == addresses(x)
    y.sum().backward()
    assert compat.saved_by(x.grad_fn) == compat.saved_by(y.grad_fn) == []


def test_a_freed_tensor_leaves_the_peak():
    measurement = Measurement(torch.nn.Identity())
    for _ in range(3):
        measurement.record(torch.zeros(25), scale=2)
    whole = measurement.finish([]).whole
    assert (whole.created, whole.peak, whole.live) == (600, 200, 0)


def with_hooks(is_old):
    if is_old and not compat._FOLLOWS_HOOKS:
        del torch._C._autograd.SavedTensor.unpack_hook
        compat._FOLLOWS_HOOKS = _patches.follow_saving_hooks.__wrapped__()
    x = torch.randn(4, requires_grad=True)
    calls = []
    copy = torch.empty(4)

    def noting(name, function):
        return lambda x: (calls.append(name), function(x))[1]

    recomputed = checkpoint(noting("layer", torch.sin), x, use_reentrant=False)
    with torch.autograd.graph.saved_tensors_hooks(copy.copy_, noting("copy", torch.clone)):
        copied = Square.apply(x)
        assert compat.saved_tensors_hooks()[0] == copy.copy_
    assert compat.saved_tensors_hooks() is None
    hidden = x.cos()
    hidden.grad_fn._raw_saved_self.register_hooks(torch.Tensor.tolist, noting("list", torch.tensor))

    assert compat.saved_by(recomputed.grad_fn) == []
    assert addresses(*compat.saved_by(copied.grad_fn)) == addresses(copy)
    assert compat.saved_by(hidden.grad_fn) is None
    assert calls == ["layer"]
    (recomputed + copied + hidden).sum().backward()
    assert sorted(calls) == ["copy", "layer", "layer", "list"]
    torch.testing.assert_close(x.grad, x.cos() + 2 * x - x.sin())


@pytest.mark.parametrize("is_old", [False, True], ids=["as installed", "as before 2.9"])
def test_it_runs_no_hook_and_recomputes_nothing(ranks, is_old):
    ranks(with_hooks, is_old, workers=1)
