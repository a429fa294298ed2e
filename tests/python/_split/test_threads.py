"""Other threads of a script work as in the plain run, at each point of a step that takes turns."""

import queue
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from tiny_models import tiny
from turns.support import launch as launch

import seqsync.torch
from _split.support import WIDTH, Net, compare, error

pytestmark = [pytest.mark.slow, pytest.mark.oldest]

DEADLINE = 120  # seconds


class Background:
    """Runs `work` on another thread, and waits for it. So it overlaps a known point of a step."""

    def __init__(self, work):
        self._work = work
        self._pool = ThreadPoolExecutor(1, "background")
        self._results = queue.SimpleQueue()

    def __call__(self, *_):
        if not threading.current_thread().name.startswith("background"):
            self._results.put(self._pool.submit(self._work).result(DEADLINE))

    def in_both_passes_of(self, layer):
        layer.register_forward_hook(self)
        layer.weight.register_hook(self)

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


def sampling_during_whole_steps(job):
    model = job.wrap()
    job.train(model, lambda x, _: error(model(x), x), steps=1)
    block = seqsync.torch.unsplit(model) if hasattr(model.module, "_seqsync") else torch.no_grad()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(block.__enter__).result(DEADLINE)
        job.train(model, lambda x, _: error(model(x), x), steps=1)
        pool.submit(block.__exit__, None, None, None).result(DEADLINE)


def backward_on_another_thread(job):
    model = job.wrap(Net)
    with ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            pool.submit(job.backward, error(model(job.batch()), 1), model).result(DEADLINE)
            job.step(model)


LOOPS = (
    saving,
    training_a_probe,
    evaluating_the_trained_model,
    sampling_during_whole_steps,
    backward_on_another_thread,
)


def test_no_other_thread_is_taken_for_a_part_of_a_turn(launch):
    lines, _ = launch(compare, 2, [("DDP", loop) for loop in LOOPS])[0]
    assert not [line for line in lines if "comes between its call" in line]
