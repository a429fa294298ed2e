"""Other threads of a script work as in the plain run, at each point of a step that takes turns."""

import ctypes
import queue
import random
import threading
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.split.jobs import PROBES, WIDTH, Job, Net, compare, counted, error, expecting
from support.split.short import threshold
from support.split.variable import set_variable
from support.tiny_models import tiny

import seqsync.torch
from seqsync.torch._internals import compat

pytestmark = [pytest.mark.slow, pytest.mark.oldest]

DEADLINE = 120  # seconds


class Background:
    """Runs `work` on another thread, and waits for it. So it overlaps a known point of a step."""

    def __init__(self, work):
        self._work = work
        self._requests = queue.SimpleQueue()
        self._results = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self):
        while answer := self._requests.get():
            try:
                answer.set_result(self._work())
            except Exception as raised:
                answer.set_exception(raised)

    def __call__(self, *_):
        if threading.current_thread() is not self._thread:
            self._requests.put(answer := Future())
            self._results.put(answer.result(DEADLINE))

    def in_both_passes_of(self, layer):
        layer.register_forward_hook(self)
        layer.register_full_backward_hook(self)

    def take_result(self):
        """Turns make more passes than the plain run, and all must have got the same result."""
        (result,) = {self._results.get() for _ in range(self._results.qsize())}
        return result


def train_beside(job, model, work, is_collective=False):
    background = Background(work)
    background.in_both_passes_of(job.nets[0].blocks[1].qkv)
    for _ in range(2):
        loss = error(model(job.batch()), 1)
        if not is_collective:
            background()
        job.backward(loss, model)
        job.step(model)
        job.log.append(background.take_result())


def saving(job):
    group = dist.new_group(backend="gloo")

    def save():
        dist.all_reduce(total := torch.tensor(job.rank + 1), group=group)
        return total.item()

    train_beside(job, job.wrap(), save, is_collective=True)


def training_a_probe(job):
    def train():
        weight = torch.nn.Parameter(torch.ones(WIDTH, device="cpu"))
        (weight * (job.rank + 1)).sum().backward()
        torch.optim.SGD([weight], 0.1).step()
        return weight.sum().item()

    train_beside(job, job.wrap(), train)


def evaluating_the_trained_model(job):
    model = job.wrap(tiny)
    (net,) = job.nets
    ids = torch.arange(40 + job.rank, device=job.device)[None] % 30

    @torch.no_grad()
    def evaluate():
        tokens = net.generate(ids[:, :20], max_new_tokens=1, do_sample=False)
        return net(tokens).logits.square().mean().item()

    background = Background(evaluate if job.rank == 0 else float)
    background.in_both_passes_of(net.model.layers[1].mlp.up_proj)
    job.train(model, lambda *_: model(ids, labels=ids).loss, steps=1)
    job.log.append(background.take_result())
    if hasattr(net, "_seqsync"):
        assert seqsync.torch.explain(net).split_share > 0.9


def sampling_during_a_whole_step(job):
    model = job.wrap(tiny)
    (net,) = job.nets
    ids = torch.arange(40, device=job.device)[None] % (30 - job.rank)
    meeting = threading.Barrier(2, timeout=DEADLINE)

    def pause(_ids, scores):
        meeting.wait()
        meeting.wait()
        return scores

    job.train(model, lambda *_: model(ids, labels=ids).loss, steps=1)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(net.generate, ids, max_new_tokens=1, logits_processor=[pause])
        meeting.wait()
        job.train(model, lambda *_: model(ids, labels=ids).loss, steps=1)
        meeting.wait()
    if hasattr(net, "_seqsync"):
        assert sum(seqsync.torch.explain(net).batches) == 4


def on_helper(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result(DEADLINE)


def backward_of_two_models_on_helpers(job):
    models = job.wrap(), job.wrap()
    for step in range(2):
        losses = [error(model(job.batch()), 1) for model in models]
        if step:
            on_helper(dist.new_group)
        for loss, model in zip(losses, models, strict=True):
            on_helper(job.backward, loss, model)
        job.step(*models)


@expecting(whole=True)
def short_call_with_hidden_weights(job):
    def make():
        net = Net(reentrant=True).requires_grad_(False)
        net.blocks.requires_grad_(True)
        return net

    model = job.wrap(make)
    with threshold(100):
        on_helper(job.backward, error(model(job.batch().requires_grad_()), 1), model)
    job.step(model)


@expecting(whole=True, warning="needs the batches of all ranks at once")
def collective_that_the_model_hands_on(job):
    class Counting(Net):
        def forward(self, x):
            on_helper(dist.all_reduce, tokens := torch.tensor(x.shape[1]))
            return super().forward(x) * x.shape[1] / tokens

    model = job.wrap(Counting)
    job.train(model, lambda x, _: error(model(x), x), steps=2)


def draw_that_the_model_hands_on(job):
    model = job.wrap()
    job.nets[0].first.register_forward_hook(lambda *args: args[2] * on_helper(random.random))
    job.train(model, lambda x, _: error(model(x), x), steps=2)


def test_work_that_the_script_or_the_model_hands_to_a_thread_is_their_own(launch):
    loops = backward_of_two_models_on_helpers, short_call_with_hidden_weights
    loops += collective_that_the_model_hands_on, draw_that_the_model_hands_on
    launch(compare, 2, [("DDP", loop) for loop in loops])


class WithoutDropout(Net):
    def __init__(self):
        super().__init__()
        self.blocks.eval()


def loading_at_random(job):
    """The loader draws in each pass, so the plain run has the first of its numbers."""
    samples = queue.SimpleQueue()

    def load():
        numbers = random.random(), np.random.rand(), torch.rand(()).item()
        samples.put((*numbers, torch.randperm(1000)[0].item(), random.randrange(1000)))

    train_beside(job, job.wrap(WithoutDropout), lambda: load() or 0)
    while samples.qsize() < 20:
        load()
    job.log += [number for _ in range(20) for number in samples.get()]


def loading_with_seeds(job):
    samples = queue.SimpleQueue()

    def load():
        for seed in random.seed, np.random.seed, torch.manual_seed:
            seed(5)
        with torch.random.fork_rng([]):
            mixup = torch.distributions.Beta(2, 3).sample().item()
        samples.put((random.random(), np.random.rand(), torch.rand(()).item(), mixup))

    train_beside(job, job.wrap(WithoutDropout), lambda: load() or 0)
    (numbers,) = {samples.get() for _ in range(samples.qsize())}
    job.log += numbers


def loading_on_a_native_thread(job):
    """Python knows nothing of such a thread, except while it runs a callback."""
    PROBES["samples"] = samples = []

    def load(*_):
        samples = counted("samples")  # The search does not find it, so no turn undoes its changes.
        libc = ctypes.CDLL(None)
        draw = ctypes.CFUNCTYPE(None)(lambda: samples.append(random.random()))
        thread = ctypes.c_ulong()
        assert libc.pthread_create(ctypes.byref(thread), None, draw, None) == 0
        assert libc.pthread_join(thread, None) == 0

    model = job.wrap(WithoutDropout)
    job.nets[0].last.register_forward_hook(load)
    job.train(model, lambda x, _: error(model(x), x), steps=1)
    while len(samples) < 5:
        load()
    job.log += samples[:5]


def test_a_native_thread_draws_from_the_stream_of_its_own_rank(launch):
    launch(compare, 2, [("DDP", loading_on_a_native_thread)])


LOOPS = (
    loading_at_random,
    loading_with_seeds,
    saving,
    training_a_probe,
    evaluating_the_trained_model,
    sampling_during_a_whole_step,
)


def test_no_other_thread_is_taken_for_a_part_of_a_turn(launch):
    lines, _ = launch(compare, 2, [("DDP", loop) for loop in LOOPS])[0]
    assert not [line for line in lines if "comes between its call" in line]


def _counted_groups():
    set_variable(2)
    job = Job("DDP")
    saving(job)
    used = dist.new_group(backend="gloo")
    dist.barrier(used)
    assert set(compat.collectives_begun()) == {
        f"group {x.group_name}" for x in (dist.group.WORLD, used)
    }


def test_a_background_collective_does_not_look_like_a_script_that_has_gone_on(launch):
    launch(_counted_groups)
