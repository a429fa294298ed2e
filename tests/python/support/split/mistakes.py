"""Loops that seqsync must refuse, each with its message and the comment on the line to blame."""

import itertools

import numpy as np
import pytest
import torch

import seqsync.torch
from support.split.jobs import WIDTH, Job, Net, error, weights_of
from support.split.variable import set_variable
from support.split.weights import Momentum

HIDDEN = {}


def hidden():
    """No search of the model's code finds this."""
    return globals()["HIDDEN"]


class Reading(Net):
    def forward(self, x):
        return super().forward(x) * hidden()["gain"]  # reads


def with_gain(job, gain, attention_dropout=0.0):
    model = job.wrap(Reading)
    job.nets[0].blocks[0].attention_dropout = attention_dropout
    for step in range(3):
        HIDDEN["gain"] = gain if step == 2 else 1.0
        yield model, error(model(job.batch()), 1)


def number_of_each_rank(job):
    return with_gain(job, 1 + 0.01 * job.rank)


def number_of_numpy(job):
    return with_gain(job, np.float32(1 + 0.01 * job.rank))


def with_accuracy(job, head):
    """A choice that only a metric uses must not widen the limit of the outputs."""

    class Scoring(Net):
        def forward(self, x):
            y = super().forward(x)
            return head(self, y), (y.argmax(-1) == 0).float().mean()

    return job.wrap(Scoring)


def penalty_of_each_rank(job):
    model = with_accuracy(job, lambda net, y: (y, net.last.weight.norm() * hidden()["gain"]))
    HIDDEN["gain"] = 1 + 0.05 * job.rank
    (y, penalty), _ = model(job.batch())
    yield model, error(y, 1) + penalty


def change_before_a_replay(job):
    class Scale(torch.autograd.Function):
        forward = staticmethod(lambda ctx, x: x * hidden()["gain"])
        backward = staticmethod(lambda ctx, grad: grad)

    model = with_accuracy(job, lambda _, y: Scale.apply(y))
    HIDDEN["gain"] = 1.0
    loss = job.gathered(error(model(job.batch())[0], 1))
    HIDDEN["gain"] = 1.05
    yield model, loss


def number_under_attention_dropout(job):
    return with_gain(job, 1 + 0.01 * job.rank, attention_dropout=0.2)


def tensor_of_each_rank(job):
    return with_gain(job, torch.arange(WIDTH, device=job.device).roll(job.rank) / WIDTH)


def target_of_each_rank(job):
    """An equal result of `item()` must not end the comparison."""

    class Adding(Net):
        def forward(self, x):
            total = hidden()["start"].clone()
            total += (y := super().forward(x)).mean().item()
            return y * total  # adds

    model = job.wrap(Adding)
    HIDDEN["start"] = torch.tensor(1.0 + job.rank, device=job.device)
    yield model, error(model(job.batch()), 1)


def counter_in_a_custom_function(job):
    """No log shows its operators, so only the outputs differ."""
    HIDDEN["counter"] = itertools.count(1)

    class Scale(torch.autograd.Function):
        forward = staticmethod(lambda ctx, x: x * next(hidden()["counter"]))
        backward = staticmethod(lambda ctx, grad: grad)

    model = job.wrap()
    job.nets[0].last.register_forward_hook(lambda *args: Scale.apply(args[2]))
    yield model, error(model(job.batch()), 1)


def counter_in_c(job):
    class Counting(Net):
        def forward(self, x):
            return super().forward(x) * next(hidden()["counter"])  # counts

    model = job.wrap(Counting)
    HIDDEN["counter"] = itertools.count(1)
    yield model, error(model(job.batch()), 1)


def features_by_a_hidden_route(job):
    model = job.wrap()
    job.nets[0].blocks[0].register_forward_hook(lambda *args: hidden().update(features=args[2]))
    loss = error(model(job.batch()), 1)
    yield model, loss + HIDDEN["features"].square().mean()  # leaks


def step_inside_backward(job):
    model = job.wrap()
    job.nets[0].last.register_full_backward_hook(lambda *_: job.optimizers[model].step())
    yield model, error(model(job.batch()), 1)


def one_rank_clears(job):
    model = job.wrap()
    for p in model.parameters():
        p.grad = torch.ones_like(p)
    loss = error(model(job.batch(40 - job.rank)), 1)  # calls
    if job.rank == 1:
        model.zero_grad()
    yield model, loss


def first_owner_clears(job):
    model = job.wrap()
    for p in model.parameters():
        p.grad = torch.ones_like(p)
    loss = error(model(job.batch(40 - job.rank)), 1)  # calls
    if job.rank == 0:
        model.zero_grad()
    yield model, loss


def after_a_step_and_a_microbatch(job):
    model = job.wrap()
    for i in range(3):
        with job.no_sync(model, i != 1):
            error(model(job.batch()), 1).backward()
    return model


def late_clip_before_the_average(job):
    model = after_a_step_and_a_microbatch(job)
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)  # clips
    yield model, error(model(job.batch()), 1)


def one_rank_drops_a_microbatch(job):
    model = after_a_step_and_a_microbatch(job)
    if job.rank == 1:
        model.zero_grad()
    yield model, error(model(job.batch()), 1)  # calls


def late_update_in_the_call(job):
    model = job.wrap(Momentum)
    yield model, model(job.batch(), updates=False)
    yield model, model(job.batch(), updates=True)  # updates


def update_after_the_call(job):
    model = job.wrap()
    loss = error(model(job.batch()), 1)  # calls
    job.nets[0].first.bias.detach().add_(1)  # seqsync gets no notice, and so has no copy
    yield model, loss


class WithFeatures(Net):
    def forward(self, x):
        features = self.blocks[0](self.first(x))
        return self.last(self.blocks[1](features)), features


def hook_on_features(job):
    model = job.wrap(WithFeatures)
    y, features = model(job.batch())  # calls
    y.register_hook(lambda grad: 2 * grad)  # nothing else depends on it
    features.register_hook(lambda grad: -grad)
    yield model, error(y, features)


def one_rank_skips(job):
    model = job.wrap()
    with model.no_sync():
        loss = error(model(job.batch()), 1)
        if job.rank == 0:
            yield model, loss
        yield model, error(model(job.batch()), 1)


# A mistake, its message, and the comment on the line that the message names.
MISTAKES = [
    (number_of_each_rank, "the ranks give different values to (__)?mul", "# reads"),
    (number_of_numpy, "the ranks give different values to", "# reads"),
    (penalty_of_each_rank, "the ranks give different values to the output", None),
    (change_before_a_replay, "a repeat of the model's call gives other values to", None),
    (number_under_attention_dropout, "the ranks give different values to", "# reads"),
    (tensor_of_each_rank, "the ranks give different values to", "# reads"),
    (target_of_each_rank, "the ranks give different values to", "# adds"),
    (counter_in_a_custom_function, "a repeat of the model's call gives other values to", None),
    (counter_in_c, "a repeat of the model's call gives other values to", "# counts"),
    (features_by_a_hidden_route, "uses a tensor that has left the model's call", "# leaks"),
    (step_inside_backward, "SGD steps inside the backward pass", None),
    (one_rank_clears, "some ranks clear or use the gradients between the call at", "# calls"),
    (first_owner_clears, "some ranks clear or use the gradients between the call at", "# calls"),
    (late_clip_before_the_average, "uses gradients that have not been averaged", "# clips"),
    (one_rank_drops_a_microbatch, "only some ranks have cleared gradients", "# calls"),
    (late_update_in_the_call, "has changed the weight teacher.weight", "# updates"),
    (update_after_the_call, "the script has changed the weight first.bias, after", "# calls"),
    (hook_on_features, "an output of the call at .* on which another output depends", "# calls"),
    (one_rank_skips, "all ranks must make the same training calls of Net", None),
]


def error_of(mistake, device="cpu", value=2):
    """Returns the error. A rank that only learns of another's has a shortened text."""
    set_variable(value)
    job = Job("DDP", device)
    before = None
    with pytest.raises(seqsync.Error) as raised:
        for model, loss in mistake(job):
            before = weights_of(job.nets[0])
            loss.backward()
            job.step(model)
            before = None
    assert before is None or weights_of(job.nets[0]).equal(before)
    return str(raised.value)
