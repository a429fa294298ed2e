"""What a turn cannot get from its owner ends in an error with its line, before a weight changes."""

import inspect
import itertools
import os
import re
import sys
import traceback

import numpy as np
import pytest
import torch
import torch.distributed as dist
from turns.support import launch as launch
from turns.support import set_variable

import seqsync.torch
from _split.support import WIDTH, Job, Net, error, weights_of
from _split.weights import Momentum

pytestmark = [pytest.mark.slow, pytest.mark.oldest]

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
    counter = itertools.count(1)

    class Scale(torch.autograd.Function):
        forward = staticmethod(lambda ctx, x: x * next(counter))
        backward = staticmethod(lambda ctx, grad: grad)

    model = job.wrap()
    job.nets[0].last.register_forward_hook(lambda *args: Scale.apply(args[2]))
    yield model, error(model(job.batch()), 1)


def counter_in_c(job):
    class Counting(Net):
        def forward(self, x):
            return super().forward(x) * next(self.counter)  # counts

    model = job.wrap(Counting)
    job.nets[0].counter = itertools.count(1)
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


def _make(mistake, device="cpu"):
    """Returns the error. A rank that only learns of another's has a shortened text."""
    set_variable(2)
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


@pytest.mark.parametrize(
    "mistake, message, comment",
    [MISTAKES[0], *(pytest.param(*each, marks=pytest.mark.thorough) for each in MISTAKES[1:])],
    ids=[mistake.__name__ for mistake, _, _ in MISTAKES],
)
def test_the_error_names_the_line(launch, mistake, message, comment):
    text = next(text for text in launch(_make, mistake) if re.search(message, text))
    if comment:
        source, _ = inspect.getsourcelines(sys.modules[__name__])
        number, *_ = re.findall(rf"{re.escape(__file__)}:(\d+)", text)
        assert comment in source[int(number) - 1], text


def _with_bad_token(has_loop):
    """Rank 0 has the first tokens of each batch."""
    if not has_loop:
        set_variable(2)
    model = Job("DDP").wrap(lambda: torch.nn.Sequential(torch.nn.Embedding(9, WIDTH), Net()))
    ids = torch.ones(1, 40, dtype=torch.int64)
    ids[0, 3] = 1 + 100 * dist.get_rank()
    with pytest.raises((IndexError, seqsync.Error)) as raised:
        for batch in seqsync.torch.turns(model, ids) if has_loop else [ids]:
            model(batch).mean().backward()
    return "".join(traceback.format_exception_only(raised.value))


@pytest.mark.parametrize("has_loop", [False, pytest.param(True, marks=pytest.mark.thorough)])
def test_an_error_names_the_owner_of_the_batch(launch, has_loop):
    assert all("the batch of rank 1" in text for text in launch(_with_bad_token, has_loop))


class Branching(Net):
    def run_block(self, block, x):
        values = x.double() if hidden()["has_room"] else x
        return block(values.sort(1).values.float())


def _with_own_branch():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap(Branching)
    HIDDEN["has_room"] = False
    model(job.batch()).mean().backward()
    HIDDEN["has_room"] = dist.get_rank() == 0
    with pytest.raises(seqsync.Error) as raised:
        model(job.batch()).mean().backward()
    return "".join(traceback.format_exception_only(raised.value))


@pytest.mark.thorough
def test_an_error_names_the_causes_of_different_branches(launch):
    for text in launch(_with_own_branch):
        assert "does not branch on a value of its own process" in text, text


def _wait_in_a_store():
    os.environ["SEQSYNC_STEP_TIMEOUT"] = "2s"
    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    store = dist.distributed_c10d._get_default_store()
    if job.rank == 0:  # whose longer batch has the first turn
        model(job.batch(50))
        store.wait(["has returned"])
        return None
    with pytest.raises(seqsync.Error) as raised:
        model(job.batch(40))
    store.set("has returned", "")
    return str(raised.value)


@pytest.mark.thorough
def test_a_wait_that_no_collective_shows_is_named_by_the_timeout(launch):
    _, text = launch(_wait_in_a_store)
    assert "TIMEOUT" in text and "not in a store or for a file" in text


def _without_a_wrapper():
    set_variable(2)
    job = Job("alone")
    model = job.wrap(lambda: torch.nn.Linear(WIDTH, WIDTH))
    with pytest.warns(seqsync.SeqsyncWarning, match="has split nothing before the first") as caught:
        job.train(model, lambda x, _: error(model(x), x))
    return [str(x.message) for x in caught]


def test_training_that_splits_nothing_says_so_at_the_first_step(launch):
    (text,), _ = launch(lambda: _without_a_wrapper() if dist.get_rank() == 0 else None)
    assert "no module with a stack of layers has had a long call" in text
