"""Effects that a turn could lose or repeat reach the script as in the plain run, or are refused."""

import argparse
import functools
import multiprocessing
import os
import queue
import random
import threading
import types
from unittest import mock

import numpy as np
import pytest
import torch
from support.split.jobs import WIDTH, Job, Net, compare, error, expecting
from support.split.variable import set_variable
from support.split.weights import norm_of
from torch import nn
from torch.utils.checkpoint import checkpoint

import seqsync

pytestmark = [pytest.mark.slow, pytest.mark.oldest]

DEADLINE = 120  # seconds


class Hooked(Net):
    """Passes the input of its blocks through `function`."""

    def __init__(self, function, **options):
        super().__init__(**options)
        self.function = function

    def forward(self, x, *others):
        x = self.function(self, self.first(x), *others)
        for block in self.blocks:
            x = self.run_block(block, x)
        return self.last(x)


def train(job, function, **attributes):
    model = job.wrap(lambda: Hooked(function))
    vars(job.nets[0]).update(attributes)
    job.train(model, lambda x, _: error(model(x), x), steps=2)
    return job.nets[0]


# Queues, and objects beyond the search


def put_length(net, x):
    net.bank.put(x.shape[1])
    return x


def with_a_queue(job, kind):
    bank = train(job, put_length, bank=kind()).bank
    job.log += [bank.qsize(), bank.get(), bank.get()]


def with_a_deep_queue(job):
    def put(net, x):
        net.a.b.c.d.e.f.put(x.shape[1])
        return x

    nested = bank = queue.Queue()
    for name in "fedcb":
        nested = types.SimpleNamespace(**{name: nested})
    train(job, put, a=nested)
    job.log += bank.queue


def with_too_many_objects(job):
    def count(net, x):
        link = net.chain
        while link.next:
            link = link.next
        link.calls += 1
        return x

    chain = last = types.SimpleNamespace(next=None, calls=0)
    for _ in range(200):
        chain = types.SimpleNamespace(next=chain)
    train(job, count, chain=chain)
    job.log.append(last.calls)


@pytest.mark.thorough
def test_the_layers_take_the_turns_of_a_model_with_a_queue(launch):
    kinds = queue.Queue, queue.SimpleQueue, multiprocessing.Queue
    loops = [functools.partial(with_a_queue, kind=kind) for kind in kinds]
    loops += with_a_deep_queue, with_too_many_objects
    lines, _ = launch(compare, 2, [("DDP", loop) for loop in loops])[0]
    assert any("can reach the queue bank" in x for x in lines)
    assert any("too many objects" in x for x in lines)


# Other threads


class Watcher:
    """Has another thread run `work` once, in the midst of the first pass."""

    def __init__(self, work):
        self._meeting = threading.Barrier(2, timeout=DEADLINE)
        self._work = work
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self):
        self._meeting.wait()
        self._work()

    def __call__(self):
        if self._thread.is_alive():
            self._meeting.wait()
            self._thread.join(DEADLINE)


FLAG = 1.0


def train_beside(job, work, gain_of, **attributes):
    def scale(net, x):
        gain = gain_of(net)
        net.watcher()
        return x * gain

    return train(job, scale, watcher=Watcher(work), **attributes)


def thread_assigns_an_attribute(job):
    def work():
        settings.gain = 2.0

    settings = types.SimpleNamespace(gain=1.0)
    train_beside(job, work, lambda net: settings.gain)
    job.log.append(settings.gain)


def thread_assigns_a_variable(job):
    def work():
        global FLAG
        FLAG = 2.0

    globals()["FLAG"] = 1.0
    train_beside(job, work, lambda net: FLAG)
    job.log.append(FLAG)


def thread_assigns_an_item(job):
    def work():
        table["gain"] = 2.0

    table = {"gain": 1.0}
    train_beside(job, work, lambda net: table["gain"])
    job.log.append(table["gain"])


def thread_reads_an_attribute(job):
    def work():
        job.log.append(job.nets[0].options.tag)

    options = types.SimpleNamespace(tag=job.rank)
    train_beside(job, work, lambda net: 1 + net.options.tag, options=options)


def thread_assigns_what_no_call_reads(job):
    def work():
        options.should_stop = True

    options = types.SimpleNamespace(should_stop=False, gain=1 + job.rank)
    train_beside(job, work, lambda net: net.options.gain, options=options)
    job.log.append(options.should_stop)


def thread_reads_settings(job):
    """The model holds the same settings, has an attribute of the same name, and a trainer."""

    def work():
        batch = {}
        batch["x"] = table["gain"] * options.length
        job.log += [batch["x"], options.tag]

    def gain_of(net):
        net.options.calls += 1
        return table["gain"] * net.options.length

    table = {"gain": 0.5}
    options = argparse.Namespace(length=2, tag=job.rank, calls=0)
    trainer = types.SimpleNamespace(batches=queue.Queue())
    train_beside(job, work, gain_of, options=options, trainer=trainer)
    job.log.append(options.calls)


@pytest.mark.cases(thorough=["conflicts"])
@pytest.mark.parametrize(
    "loops, conflicts",
    [
        ([thread_assigns_an_attribute, thread_assigns_a_variable, thread_assigns_an_item], 3),
        ([thread_reads_an_attribute, thread_assigns_what_no_call_reads], 1),
        ([thread_reads_settings], 0),
    ],
    ids=["conflicts", "others", "none"],
)
def test_a_thread_and_a_turn_do_not_disturb_each_other(launch, loops, conflicts):
    lines, _ = launch(compare, 2, [("DDP", loop) for loop in loops])[0]
    assert sum("its own turns" in x for x in lines) == conflicts, lines


# Views of arguments


class Returning(Net):
    def forward(self, x, other):
        return super().forward(x), self.view(other)


def write_through(job, other_of, view, shape=(4, 10)):
    model = job.wrap(Returning)
    job.nets[0].view = view
    base = torch.zeros(shape)

    def loss_of(x, _):
        y, seen = model(x, other_of(base))
        seen.add_(1)
        return error(y, x)

    job.train(model, loss_of, steps=2)
    job.log += base.flatten()[:40].tolist()


def view_of_small_gaps(job):
    write_through(job, lambda x: x[:, :-1], lambda x: x[1:, 2:])


def copy_of_small_gaps(job):
    write_through(job, lambda x: x[:, :-1], lambda x: x.contiguous())


def view_of_large_gaps(job):
    write_through(job, lambda x: x[:, :3], lambda x: x[:, 1:], shape=(4, 100_000))


def view_as_integers(job):
    write_through(job, lambda x: x, lambda x: x.view(torch.int32)[1:])
    job.log = [x * 1e45 if x < 1e-40 else x for x in job.log]


@pytest.mark.thorough
def test_a_write_to_an_output_reaches_the_argument_that_it_views(launch):
    loops = view_of_small_gaps, copy_of_small_gaps, view_of_large_gaps, view_as_integers
    lines, _ = launch(compare, 2, [("DDP", loop) for loop in loops])[0]
    assert sum("views an argument" in x for x in lines) == 2


# What a backward pass reads and writes


def hook_changes_late_arrays(job):
    def watch(net, x, counts):
        def hook(grad):
            net.sums[0] += grad.abs().sum().item()
            counts[1] += net.draw.random()

        counts[0] += 1
        x.register_hook(hook)
        return x

    model = job.wrap(lambda: Hooked(watch))
    net, counts = job.nets[0], np.zeros(2)

    def loss_of(x, step):
        loss = error(model(x, counts), x)
        net.sums, net.draw = np.zeros(1), random.Random(step)
        return loss

    job.train(model, loss_of, steps=2)
    job.log += [net.sums[0], net.draw.random(), *counts]


def late_hook_counts(job):
    def loss_of(x, _):
        def count(*_):
            nonlocal calls
            calls += 1

        loss = error(model(x), x)
        handles.append(job.nets[0].blocks[0].qkv.register_forward_hook(count))
        return loss

    model = job.wrap(lambda: Net(reentrant=False))
    calls, handles = 0, []
    job.train(model, loss_of, steps=1)
    job.log.append(calls)


def history_through_vars(job):
    def count(net, x):
        if net.is_late:
            vars(net)["history"][0]["calls"] += 1
        return x

    model = job.wrap(lambda: Hooked(count))
    net = job.nets[0]
    net.history = [{"calls": 0} for _ in range(200)]
    job.train(model, lambda x, step: setattr(net, "is_late", step > 1) or error(model(x), x))
    job.log.append(net.history[0]["calls"])


class Quantized(nn.Parameter):
    """Like a weight of bitsandbytes, it is a frozen subclass."""


def attribute_of_a_quantized_weight(job):
    def note(net, x):
        net.table.tokens += x.shape[1]
        return x

    def make():
        net = Hooked(note)
        net.table = Quantized(torch.ones(3), requires_grad=False)
        net.table.tokens = 0
        return net

    model = job.wrap(make)
    job.train(model, lambda x, _: error(model(x), x))
    job.log.append(job.nets[0].table.tokens)


def reading_notes(net, x, notes):
    notes["mean"] = x.mean()
    return checkpoint(lambda x: (x * notes["gain"]).sin(), x, use_reentrant=False)


def two_calls_with_notes(job, drops=False):
    def loss_of(x, _):
        notes = {"gain": 1.0}
        loss = error(model(x, notes), x) + notes["mean"]
        if drops:
            notes["gain"] = 2.0
            notes = {}
        loss = loss + error(model(x.flip(1), {"gain": 1.0}), x)
        notes["gain"] = 2.0 + job.rank
        return loss

    model = job.wrap(lambda: Hooked(reading_notes))
    job.train(model, loss_of, steps=2)


def harmless_writes_through_data(job):
    def loss_of(x, _):
        y = model(x)
        y.data.clamp_(-0.5, 0.5)  # A linear layer does not save its result.
        loss = error(y, x)
        loss.data.mul_(2)
        return loss

    model = job.wrap()
    job.train(model, loss_of, steps=2)


def penalty(job, function, create_graph=True, **options):
    def loss_of(x, _):
        score = model(x.requires_grad_()).tanh().mean()
        (slope,) = torch.autograd.grad(score, x, retain_graph=True, create_graph=create_graph)
        return score + 100 * slope.square().sum()

    model = job.wrap(lambda: Hooked(function, layers=0))
    job.train(model, loss_of, steps=2)


@expecting(whole=True)
def penalty_with_hooks_that_read(job):
    def watch(net, x):
        scale = net.first.bias.exp()
        for each in x, scale:
            each.register_hook(lambda grad: print(grad.norm()))
        net.last.register_full_backward_hook(lambda *_: None)
        return x * scale

    penalty(job, watch)


@pytest.mark.parametrize(
    "loops",
    [
        [hook_changes_late_arrays, late_hook_counts, history_through_vars],
        [attribute_of_a_quantized_weight, two_calls_with_notes],
        [harmless_writes_through_data, penalty_with_hooks_that_read],
    ],
    ids=["changes", "places", "harmless"],
)
def test_a_backward_pass_has_the_plain_effects(launch, loops):
    launch(compare, 2, [("DDP", loop) for loop in loops])


# Refusals


def clipping(x):
    x.register_hook(lambda grad: grad.clamp(-1e-4, 1e-4))
    return x


def clipping_in_a_module(net, x):
    net.last.register_full_backward_pre_hook(lambda _, grads: (grads[0].clamp(-1e-4, 1e-4),))
    return x


def storing(net, x):
    net.taken = []
    return checkpoint(lambda x: net.taken.append(y := x.sin()) or y.sin(), x, use_reentrant=False)


def write_through_data(job, target):
    model = job.wrap(lambda: Hooked(lambda net, x: x * net.table[: x.shape[1]]))
    net = job.nets[0]
    net.table = torch.ones(5000, WIDTH)
    net.last = nn.Sequential(net.last, nn.Sigmoid())
    y = model(x := job.batch())
    if job.rank == 1:
        {"argument": x, "result": y, "table": net.table}[target].data.mul_(2)
    job.backward(y.sum(), model)


def own_value_in_pass_11(job):
    def scale(net, x):
        return checkpoint(lambda x: (x * float(os.environ["GAIN"])).sin(), x, use_reentrant=False)

    def loss_of(x, step):
        os.environ["GAIN"] = "1"
        loss = error(model(x), x)
        os.environ["GAIN"] = "2" if step == 10 and job.rank else "1"
        return loss

    model = job.wrap(lambda: Hooked(scale, layers=1))
    job.train(model, loss_of, steps=11)


def late_guard_against_spikes(job):
    model = job.wrap()
    for step in range(2):
        with model.no_sync():
            job.backward(error(model(job.batch()), 1), model)
        model.to(job.device)
        if step and norm_of(model) > 0:
            model.zero_grad()
        job.backward(error(model(job.batch()), 1), model)


TWO_GRAPHS = "two graphs instead of one"
UNSEEN = "has changed through .data"
REFUSED = {
    "hook": (lambda job: penalty(job, lambda net, x: clipping(x)), TWO_GRAPHS),
    "plain": (lambda job: penalty(job, lambda n, x: x * clipping(n.first.bias.exp())), TWO_GRAPHS),
    "module": (lambda job: penalty(job, clipping_in_a_module), TWO_GRAPHS),
    "stored": (lambda job: penalty(job, storing, create_graph=False), "store it detached"),
    "dropped": (lambda job: two_calls_with_notes(job, drops=True), "keep that container"),
    "argument": (lambda job: write_through_data(job, "argument"), UNSEEN),
    "result": (lambda job: write_through_data(job, "result"), UNSEEN),
    "table": (lambda job: write_through_data(job, "table"), UNSEEN),
    "spike": (late_guard_against_spikes, "weights.py"),
    "pass 11": (own_value_in_pass_11, "the ranks give different values to"),
}


def refusal_of(name):
    set_variable(2)
    job = Job("DDP")
    with mock.patch.object(job, "step", wraps=job.step) as step:
        with pytest.raises(seqsync.Error) as raised:
            REFUSED[name][0](job)
    assert step.call_count == (10 if name == "pass 11" else 0)
    return str(raised.value)


@pytest.mark.cases(thorough=["pass 11"])
@pytest.mark.cases(thorough=["plain", "module", "result", "table", "dropped", "stored"])
@pytest.mark.parametrize("name", REFUSED)
def test_the_rest_is_refused_before_the_step(launch, name):
    texts = launch(refusal_of, name)
    assert any(REFUSED[name][1] in text for text in texts), texts
