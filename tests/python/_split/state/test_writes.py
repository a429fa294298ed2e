"""A write to a result of a call reaches all that shares its memory, and nothing else."""

import dataclasses
import itertools
import weakref
from unittest import mock

import pytest
import torch
from support.split.jobs import WIDTH, Job, compare, expecting
from support.split.large_outputs import assert_lazy, note, with_small_limits
from support.split.short import threshold
from support.split.variable import set_variable
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import seqsync
from seqsync.torch._split.outputs.route import OutputRoute

pytestmark = pytest.mark.slow
thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease


class Net(nn.Module):
    """`results(net, x, h)` gives its outputs from its argument and a hidden state."""

    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2))
        self.head = nn.Linear(WIDTH, 8192).requires_grad_(False)
        self.kept = None

    def forward(self, x, results):
        h = self.blocks[1](self.blocks[0](x.tanh()).tanh()) + 1
        return results(self, x, h)


def beside(make):
    """Returns the results of `make` after a main output."""
    return lambda net, x, h: (h.mean(-1), *make(-h))


def of_a_mean(make):
    return lambda net, x, h: make(h.mean(1))


def of_logits(make):
    return lambda net, x, h: make(net.head(h))


def in_an_attribute(net, x, h):
    net.kept = h
    return h, "attribute"


# The last two results share memory.
SHARING = {
    "a view of the main output": lambda net, x, h: (h, h[:, 0]),
    "a small main view": lambda net, x, h: (h[:, 0], h),
    "a large main view": lambda net, x, h: (h[:, 1:], h),
    "a small view": beside(lambda h: (h, h[:, 0])),
    "a large view": beside(lambda h: (h.mT, h)),
    "a detached view": beside(lambda h: (h, h.detach()[:, 2:4])),
    "a view of a view": beside(lambda h: (view := h[:, 1:], view[..., 2:])),
    "a view like another": beside(lambda h: (h, h.mT.mT.view_as(h))),
    "two small views": beside(lambda h: (h[:, 0], h[:, :2])),
    "two large views": beside(lambda h: (h[:, 1:], h[:, :-1])),
    "two views, one detached": beside(lambda h: (h.detach()[:, 1:], h[..., 3])),
    "many views": beside(lambda h: (*(h[..., i % WIDTH] for i in range(20)), h[:, :2])),
    "an attribute": in_an_attribute,
    "a whole tensor": of_a_mean(lambda x: (x, x[:, 3:])),
    "two views of a whole tensor": of_a_mean(lambda x: (x[:, :9], x[:, 3:])),
    "the argument": lambda net, x, h: (h, x, "argument"),
    "a view of the argument": lambda net, x, h: (h, x[:, 2:, 1], "argument"),
}
LOGITS = {
    "a view of logits": of_logits(lambda x: (x, x[:, -1])),
    "detached logits": of_logits(lambda x: (x, x.detach())),
    "two views of logits": of_logits(lambda x: (x[:, 1:], x[:, -1])),
}


@dataclasses.dataclass
class Sharing:
    """Writes to neither, to one and to the other of two results, and then uses both."""

    names: tuple[str, ...] = tuple(SHARING)
    has_gradients: bool = True
    habit: str = ""
    warning = "all logits at once|saves little|splits only"

    def __call__(self, job):
        model = job.wrap(Net)
        job.train(model, lambda x, _: model(x, beside(list))[0].mean(), steps=1)
        for name, target in itertools.product(self.names, (None, -2, -1)):
            limit = 20 if self.habit == "short" else 0
            with torch.set_grad_enabled(self.has_gradients), threshold(limit):
                self.step(job, model, (SHARING | LOGITS)[name], target)

    def step(self, job, model, make, target):
        scale = torch.tensor(1.5, requires_grad=True)
        tokens = 12 if self.habit == "short" and job.rank else 40 + job.rank
        x = job.batch(tokens).repeat(2, 1, 1)[1:]  # which does not begin its storage
        results = model(x, make)
        named = {"argument": x, "attribute": job.nets[0].kept}
        results = [named[y] if isinstance(y, str) else y for y in results]
        job.gathered(results[0].mean(), self.habit == "replay")
        if target:
            results[target].mul_(0.5).add_(scale)
        for y in results:
            note(job, y)
        if self.has_gradients:
            job.backward(sum(y.cos().mean() for y in results), model)
            job.step(model)
            note(job, scale.grad if target else scale)


def argument_with_a_gradient(job):
    model = job.wrap(Net)
    leaf = job.batch().requires_grad_()
    x = 2 * leaf
    main, view = model(x, lambda net, x, h: (h + x.add_(1), x[:, 2:]))
    view.mul_(0.5)
    job.backward(main.square().mean() + x.cos().mean(), model)
    job.step(model)
    note(job, x)
    note(job, leaf.grad)


def weighted_loss_of_lazy_results(job):
    model = job.wrap(Net)
    _, *results = model(job.batch(), lambda net, x, h: (h.mean(-1), h, net.head(h)))
    losses = [F.l1_loss(x, torch.ones(x.shape), weight=torch.rand(x.shape) ** 8) for x in results]
    job.backward(sum(losses), model)
    job.step(model)


weighted_loss_of_lazy_results.warning = Sharing.warning


def writes_to_lists(job):
    model = job.wrap(Net)
    main, h, logits = model(job.batch(), lambda net, x, h: (h.mean(-1), h, net.head(h)))
    for x in (h, logits):
        assert_lazy(x)
        copies = [x.detach().clone() for _ in range(4)]
        torch._foreach_mul_(copies[:1], 2)
        torch._foreach_copy_(copies[1:2], [x.detach() + 1])
        torch.split_with_sizes_copy(x.detach() + 2, [1], out=copies[2:3])
        torch.add(x.detach(), 3, out=copies[3])
        for y in (x, *copies):
            note(job, y)
    job.backward(main.square().mean(), model)
    job.step(model)


writes_to_lists.warning = Sharing.warning


def add_gradient(h, total):
    def hook(grad):
        total.add_(grad.abs().sum_to_size(total.shape))

    h.register_hook(hook)


def to_an_attribute(net, x, h):
    if net.kept is None:
        net.kept = torch.zeros_like(h)
    add_gradient(h, net.kept)
    return (h.mean(-1),)


def to_outputs(net, x, h):
    totals = torch.zeros_like(h), torch.zeros_like(h), torch.zeros(WIDTH)
    for total in totals:
        add_gradient(h, total)
    return h.mean(-1), totals[0], totals[1][:, 3], totals[2]


def through_data(net, x, h):
    def hook(grad):
        total.data.add_(grad.abs().sum_to_size(total.shape))

    total = net.total = torch.zeros(WIDTH)
    h.register_hook(hook)
    return (h.mean(-1),)


def to_the_argument(net, x, h):
    add_gradient(h, x)
    return (h.mean(-1),)


@dataclasses.dataclass
class Hooks:
    """The model's backward hooks write to what the script has."""

    habit: str = ""
    warning = Sharing.warning

    def __call__(self, job):
        model = job.wrap(Net)
        for make in (through_data, to_outputs, to_the_argument, *[to_an_attribute] * 3):
            x = job.batch(40)
            main, *others = model(x, make)
            loss = job.gathered(main.square().mean(), self.habit == "replay")
            job.backward(loss, model)
            job.step(model)
            for y in (x, *others, job.nets[0].kept, job.nets[0].total):
                note(job, x if y is None else y)


def hook_in_a_derivative(job):
    model = job.wrap(Net)
    job.train(model, lambda x, _: model(x, beside(list))[0].mean(), steps=1)
    x = job.batch().requires_grad_()
    main, *totals = model(x, to_outputs)
    for y in (*torch.autograd.grad(main.square().mean(), x), *totals):
        note(job, y)


hook_in_a_derivative.warning = Sharing.warning


def on_ddp(*loops):
    return compare, 2, [("DDP", loop) for loop in loops]


@pytest.mark.thorough
@pytest.mark.oldest
def test_large_results(launch):
    names = "a small main view", "two small views", "a view of the argument"
    launch(with_small_limits, *on_ddp(Sharing(names), writes_to_lists, Hooks()))


@pytest.mark.cases(prerelease=["False"])
@thorough
@pytest.mark.oldest
@pytest.mark.parametrize("is_large", [False, True])
def test_all_kinds_of_sharing(launch, is_large):
    loops = (
        Sharing(),
        Sharing(has_gradients=False),
        Sharing(habit="replay" if is_large else "short"),
    )
    launch(*[with_small_limits][:is_large], *on_ddp(*loops))


def test_an_argument_with_a_gradient(launch):
    launch(*on_ddp(argument_with_a_gradient))


@thorough
def test_a_loss_on_a_lazy_result_keeps_its_weight(launch):
    launch(with_small_limits, *on_ddp(weighted_loss_of_lazy_results))


@thorough
def test_logits_that_share_memory(launch):
    loops = Sharing(tuple(LOGITS)), Sharing(tuple(LOGITS), has_gradients=False)
    launch(with_small_limits, *on_ddp(*loops))


@prerelease
@pytest.mark.parametrize("is_large", [False, True])
def test_backward_hooks(launch, is_large):
    launch(*[with_small_limits][:is_large], *on_ddp(Hooks(), Hooks("replay"), hook_in_a_derivative))


class Recording(Net):
    def forward(self, batch):
        h = self.blocks[0](batch["x"]).tanh()
        if "norms" in batch:
            h.register_hook(lambda grad: batch["norms"].append(grad.norm().item()))
            h.register_hook(lambda grad: batch.update(grad=grad))
        return self.blocks[1](h)


@expecting(whole=True)
def hooks_that_fill_an_argument(job):
    model = job.wrap(Recording)
    norms = []
    for lengths, is_replayed in itertools.product([(60, 50), (60, 8)], [False, True]):
        batch = {"x": job.batch(lengths[job.rank]), "norms": norms}
        with threshold("30"):
            loss = job.gathered(model(batch).square().mean(), is_replayed)
            job.backward(loss, model)
        job.step(model)
        note(job, batch["grad"])
    job.log += norms

    batch = {"x": job.batch((60, 8)[job.rank])}
    x = weakref.ref(batch["x"])
    with threshold("30"):
        loss = model(batch).square().mean()
        job.backward(loss, model)
    del batch
    assert x() is None, "without a hook, the loss does not keep its batch alive"


class TwoHeads(Net):
    """Has hooks that only the gradient of its second output reaches."""

    def __init__(self):
        super().__init__()
        self.grads = []

    def forward(self, x, norms):
        h = self.blocks[1](self.blocks[0](x))
        second = h.tanh()
        second.register_hook(lambda grad: norms.append(grad.norm().item()))
        second.register_hook(self.grads.append)
        return h.square().mean(), second.square().mean()


def hooks_in_several_backward_passes(job):
    model = job.wrap(TwoHeads)
    norms = []
    first, second = model(job.batch(), norms)
    first.backward(retain_graph=True)
    second.backward()
    model.zero_grad()  # DDP does not average a second backward pass
    x = job.batch().requires_grad_()
    first, second = model(x, norms)
    torch.autograd.grad(second, x, retain_graph=True)
    first.backward()
    job.step(model)
    assert len(norms) == len(job.nets[0].grads) == 2
    job.log += norms
    for grad in job.nets[0].grads:
        note(job, grad)


class WithAuxiliaryLoss(Net):
    def layer(self, x):
        h = self.blocks[0](x).tanh()
        self.auxiliary = h.square().mean()
        return self.blocks[1](h)

    def forward(self, x):
        return checkpoint(self.layer, x, use_reentrant=False)


def derivative_through_a_checkpoint(job):
    model = job.wrap(WithAuxiliaryLoss)
    x = job.batch().requires_grad_()
    loss = model(x).square().mean()
    note(job, *torch.autograd.grad(loss, x, retain_graph=True))
    (loss + job.nets[0].auxiliary).backward()
    job.step(model)


@thorough
def test_backward_hooks_fill_an_argument(launch):
    loops = hooks_that_fill_an_argument, hooks_in_several_backward_passes
    launch(*on_ddp(*loops, derivative_through_a_checkpoint))


class Critic(Net):
    """Updates its buffers outside its checkpoint, as the manual advises."""

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(WIDTH)
        self.head = nn.utils.spectral_norm(nn.Linear(WIDTH, WIDTH))

    def forward(self, x):
        h = checkpoint(self.blocks[0], x, use_reentrant=False)
        h = self.blocks[1](self.norm(h.tanh().mT).mT)
        return self.head(h).square().mean()


def buffers_beside_a_derivative(job):
    model = job.wrap(Critic, broadcast_buffers=False)
    for _ in range(2):
        x = job.batch().requires_grad_()
        loss = model(x) + model(job.batch())
        note(job, *torch.autograd.grad(loss, x, retain_graph=True))
        loss.backward()
        job.step(model)
        for buffer in model.buffers():
            note(job, buffer.float())


@thorough
def test_buffers_outside_checkpoints_get_all_their_updates(launch):
    launch(*on_ddp(buffers_beside_a_derivative))


def write_before_a_hook():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap(Net)
    main, total, *_ = model(job.batch(), to_outputs)
    job.gathered(main.mean())  # no rank may still need the other when it raises
    total.add_(1)
    with pytest.raises(seqsync.Error) as caught:
        main.mean().backward()
    return str(caught.value)


@thorough
def test_a_write_before_that_of_a_hook_is_refused(launch):
    assert any("has also changed since that call" in x for x in launch(write_before_a_hook))


def write_to_one_of_two_earlier_results():
    def keep(net, x, h):
        net.kept = (y := h.detach() + 1), y[:, 1:]
        return h

    def write(net, x, h):
        net.kept[0].mul_(2)
        return h + net.kept[1].mean()

    set_variable(2)
    job = Job("DDP")
    model = job.wrap(Net)
    model(job.batch(), keep).mean().backward()
    with pytest.raises(seqsync.Error, match="another that shares its memory"):
        with torch.no_grad(), threshold(0):
            model(job.batch(), write)


@thorough
def test_a_later_call_cannot_miss_its_write_through_a_view(launch):
    launch(with_small_limits, write_to_one_of_two_earlier_results)


def loads_for_small_views():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap(Net)
    with mock.patch.object(OutputRoute, "assemble", side_effect=AssertionError("it is loaded")):
        for name in ("a small main view", "a small view", "two small views"):
            results = model(job.batch(), SHARING[name])
            assert_lazy(results[-1])
            first = next(x for x in results if x.shape == (1, WIDTH))
            job.backward((first.T @ first[:, ::2].contiguous()).mean(), model)
        first, second = model(job.batch(), lambda net, x, h: (h[:, 0], h[:, 1]))
        assert type(first) is type(second) is torch.Tensor  # since they do not overlap
        job.backward((first * second).mean(), model)


def test_a_small_view_is_read_without_its_base(launch):
    launch(with_small_limits, loads_for_small_views)
