"""Gradient buckets of the device transport, whose means arrive during the backward pass."""

import contextlib
import copy
import weakref
from unittest import mock

import mock_gpu
import pytest
import torch
from support.core.blocks import Blocks
from support.parity import assert_close
from torch import nn
from torch.utils.checkpoint import checkpoint

from seqsync.torch import Context, rank
from seqsync.torch._transport import buckets
from seqsync.torch._transport.communicator import Communicator

TOKENS = 12
LAYERS = 10


class Stack(nn.Module):
    """Each weight fills a bucket."""

    def __init__(self):
        super().__init__()
        self.unused = nn.Parameter(torch.randn(8, 8))
        self.layers = nn.ModuleList(nn.Linear(8, 8, bias=False) for _ in range(LAYERS))

    def forward(self, x, attention, order=range(LAYERS), run=lambda layer, x: layer(x)):
        first = x
        for number in order:
            x = run(self.layers[number], x)
            x = x + attention(*[x.tanh().view(-1, 2, 4)] * 3).flatten(1)
        return x + first  # deep attention makes tokens alike, and so the ranks' gradients


class Pair:
    """A model and its context, and the same model in one process."""

    def __init__(self, device, **options):
        torch.manual_seed(0)
        self.model = Stack().to(device)
        self.reference = copy.deepcopy(self.model)
        self.context = Context(self.model, transport="device", placement="contiguous", **options)
        self.device = device

    def losses(self, **options):
        x = torch.randn(TOKENS, 8).to(self.device).requires_grad_()
        with self.context.step(TOKENS) as step:
            loss = step.mean(self.model(step.shard(x), step.attention, **options).square())
        return loss, self.reference(x, Blocks.attention, **options).square().mean()

    def backward(self, **options):
        for loss in self.losses(**options):
            loss.backward()

    def compare_and_reset(self):
        for p, expected in zip(self.model.parameters(), self.reference.parameters(), strict=True):
            assert (p.grad is None) == (expected.grad is None)
            if p.grad is not None:
                assert_close(p.grad, expected.grad, 1e-4)
        self.model.zero_grad()
        self.reference.zero_grad()

    def both(self):
        return self.model, self.reference


@contextlib.contextmanager
def copies_alive():
    """The result gets the number of buckets that have a copy, whenever one starts."""
    copies = []
    alive = []
    start = Communicator.start

    def noting(self, name, *arguments):
        if name == "allreduce" and arguments[0][0].numel() == 64:
            copies.append(weakref.ref(arguments[0][0]))
            alive.append(sum(each() is not None for each in copies))
        return start(self, name, *arguments)

    with mock.patch.object(Communicator, "start", noting):
        yield alive


def overlap(pair):
    """Before the first layer has its gradient, the buckets of all others have started."""
    started = []
    weight = pair.model.layers[0].weight
    with copies_alive() as alive, weight.register_hook(lambda _: started.append(len(alive))):
        pair.backward()
    pair.compare_and_reset()
    assert started == [LAYERS - 1] and len(alive) == LAYERS + 1
    if pair.device == "cuda":  # Gloo's threads hold a tensor for a little longer
        assert max(alive) == 1


def in_place(pair):
    taken = []
    expect = pair.context.runtime.backward.gradients._means.expect

    def noting(*arguments):
        part = expect(*arguments)
        taken.append(part.mean is part.gradient)
        return part

    with mock.patch.object(pair.context.runtime.backward.gradients._means, "expect", noting):
        pair.backward()
    pair.compare_and_reset()
    assert taken == [True] * LAYERS + [False]


def accumulation(pair):
    with pair.context.no_sync():
        pair.backward()
    pair.backward(order=range(3, LAYERS))
    pair.backward()
    pair.compare_and_reset()


def reentrant(layer, x):
    return checkpoint(layer, x, use_reentrant=True)


def second_gradients(pair):
    """The mean of the first has been written, is in flight, or has not been started."""
    for early in ([9], [1], [0], [9, 9, 5]):
        pair.backward(order=[*early, *range(LAYERS)], run=reentrant)
        pair.compare_and_reset()


def second_gradient_of_one_rank(pair):
    """Only rank 0 has the first token, which passes the last layer twice."""
    for model in pair.both():
        x = torch.linspace(-1, 1, TOKENS * 8, device=pair.device).view(TOKENS, 8).requires_grad_()

        def forward(x, attention, has_first, model=model):
            if has_first:
                x = torch.cat([reentrant(model.layers[-1], x[:1]), x[1:]])
            return model(x, attention, run=reentrant).square()

        if model is pair.reference:
            forward(x, Blocks.attention, True).mean().backward()
            continue
        with pair.context.step(TOKENS) as step:
            loss = step.mean(forward(step.shard(x), step.attention, rank() == 0))
        loss.backward()
    pair.compare_and_reset()


def hooks(pair):
    """A hook on one parameter scales the gradients of all that have hooks."""
    handles = []
    for model in pair.both():
        weights = [layer.weight for layer in model.layers[::4]]

        def scale(p, weights=weights):
            for each in weights if p is weights[0] else ():
                each.grad.mul_(3)

        handles += [p.register_post_accumulate_grad_hook(scale) for p in weights]
    pair.backward()
    pair.compare_and_reset()
    for handle in handles:
        handle.remove()


def replaced_gradient(pair):
    """As when a hook moves the blocks that the backward pass has left."""

    def replace(_):
        pair.model.layers[-1].weight.grad = torch.zeros(8, 8, device=pair.device)

    with pair.model.layers[0].weight.register_hook(replace):
        pair.backward()
    pair.compare_and_reset()


def unused_gradient_stays(pair):
    pair.model.unused.grad = torch.full_like(pair.model.unused, rank())
    pair.backward()
    assert (pair.model.unused.grad == rank()).all()
    pair.model.unused.grad = None
    pair.compare_and_reset()


def failed_pass(pair):
    def fail(_):
        raise ZeroDivisionError

    for repeats_forward in (True, False):
        losses = pair.losses()
        with pair.model.layers[0].weight.register_hook(fail), pytest.raises(ZeroDivisionError):
            losses[0].backward(retain_graph=True)
        pair.model.zero_grad(set_to_none=False)
        for loss in pair.losses() if repeats_forward else losses:
            loss.backward()
        pair.compare_and_reset()


def two_steps(pair):
    """The daemon's step ends within the pass, when a checkpoint repeats a whole step."""
    if rank() == 0:  # its mean is not written in place, unlike that of rank 1
        shared = torch.zeros(2, 8, 8, device=pair.device)
        pair.model.layers[-1].weight.grad = shared[0]
    x = torch.randn(TOKENS, 8).to(pair.device).requires_grad_()

    def split(x):
        with pair.context.step(TOKENS) as step:
            return step.gather(pair.model(step.shard(x), step.attention))

    for forward in (split, lambda x: pair.reference(x, Blocks.attention)):
        forward(reentrant(forward, x).tanh()).square().mean().backward()
    pair.compare_and_reset()


def more_buckets_than_may_be_in_flight(pair):
    """The last bucket is complete last, and so all wait for it."""
    with mock.patch.object(buckets, "IN_FLIGHT_MAX", 4), copies_alive() as alive:
        pair.backward(order=range(LAYERS)[::-1])
    pair.compare_and_reset()
    if pair.device == "cuda":
        assert alive == [1, 2, 3, 4, 1, 2, 3, 4, 3, 3, 3]


class Offset(nn.Module):
    """Autograd makes the gradient of `offset` a view of that of `x`, which it needs later."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(8))
        self.layers = nn.ParameterList(torch.ones(8, 8) for _ in range(5))
        self.offset = nn.Parameter(torch.randn(TOKENS * 8))

    def forward(self, x, attention):
        early = x * self.scale
        for weight in self.layers:
            x = attention(*[(x @ weight / 8).view(-1, 2, 4)] * 3).flatten(1)
        return (early + self.offset.view(TOKENS, 8)).square() * x


def gradient_that_is_a_view(device):
    model = Offset().to(device)
    reference = copy.deepcopy(model)
    context = Context(model, transport="device", cp_size=1)
    inputs = torch.randn(2, TOKENS, 8).to(device)
    with context.step(TOKENS) as step:
        loss = step.mean(model(inputs[rank()], step.attention))
    loss.backward()
    sum(reference(x, Blocks.attention).mean() / 2 for x in inputs).backward()
    for p, expected in zip(model.parameters(), reference.parameters(), strict=True):
        assert_close(p.grad, expected.grad, 1e-4)


@mock.patch("seqsync.torch._core.averaging.gradients.BUCKET_BYTES", 200)
def all_cases(device):
    gradient_that_is_a_view(device)  # first, since groups overlap only with one model
    pair = Pair(device)
    for case in (
        overlap,
        in_place,
        accumulation,
        second_gradients,
        second_gradient_of_one_rank,
        hooks,
        replaced_gradient,
        unused_gradient_stays,
        failed_pass,
        two_steps,
        more_buckets_than_may_be_in_flight,
    ):
        case(pair)
    if device == "cuda":
        loss, _ = pair.losses()
        with mock_gpu.counting() as seen:
            loss.backward()
        assert not seen["syncs"]


@pytest.mark.prerelease
@pytest.mark.oldest
def test_means_arrive_during_the_pass_over_gloo(ranks):
    ranks(all_cases, "cpu")


@pytest.mark.thorough
@pytest.mark.slow
def test_means_arrive_during_the_pass_on_gpus(gpus):
    gpus(all_cases, "cuda")
