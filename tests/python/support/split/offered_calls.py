"""Loops with calls beside the training call, which take turns if all ranks make them."""

import contextlib
import copy
import os
import types
from unittest import mock

import torch
import torch.distributed as dist
from torch.utils.checkpoint import checkpoint

import seqsync.torch
from support.split.jobs import PROBES, Net, compare, error, expecting
from support.split.short import threshold


@contextlib.contextmanager
def splitting(is_expected=True):
    """Asserts that the calls inside the block are split under the variable, or that none is."""
    before = dict(PROBES)
    yield
    own, total = (PROBES[name] - before.get(name, 0) for name in ("own tokens", "tokens"))
    if is_expected and os.environ.get("SEQSYNC_SPLIT"):
        assert own < 0.65 * total
    else:
        assert own == total


def compare_all_lengths(cases):
    with threshold("0"):
        return compare(2, cases)


def frozen(job, make=Net):
    with torch.random.fork_rng([]):
        torch.manual_seed(7)
        return make().to(job.device).eval().requires_grad_(False)


def validate(job, model, mode=torch.no_grad, tokens=None):
    with mode():
        job.log.append(model.eval()(job.batch(tokens)).std().item())
    model.train()


def train(job, model, steps=1):
    job.train(model, lambda x, _: error(model(x), x), steps=steps)


def validation_teacher_and_backbone(job):
    model = job.wrap()
    teacher = frozen(job)
    validate(job, model, torch.inference_mode)
    job.train(model, lambda x, _: error(teacher(model(x)), teacher(x)), steps=1)
    validate(job, copy.deepcopy(job.nets[0]))


def hooks_that_average(job):
    """The first hook is not linear, and its weight is also in the loss."""
    model = job.wrap()

    def average(p):
        job.log.append(p.grad.norm().item())
        dist.all_reduce(p.grad.div_(dist.get_world_size()))

    model.last.weight.register_hook(lambda grad: grad.clamp(-0.01, 0.01))
    for p in model.parameters():
        p.register_post_accumulate_grad_hook(average)
    for _ in range(2):
        (error(model(job.batch(40 + job.rank)), 1) + model.last.weight.square().mean()).backward()
    job.optimizers[model].step()
    job.log.sort()


def steps_in_hooks(job):
    model = job.wrap()
    optimizers = {p: torch.optim.SGD([p], 0.1) for p in model.parameters()}

    def step(p):
        dist.all_reduce(p.grad)
        optimizers[p].step()
        p.grad = None

    for p in optimizers:
        p.register_post_accumulate_grad_hook(step)
    for _ in range(2):
        job.backward(error(model(job.batch()), 1), model)


class Failing(Net):
    """It fails on the shards of one rank, as a custom kernel may."""

    fails_in = None

    def forward(self, x):
        y = super().forward(x)
        is_split = seqsync.torch.local_part(y).numel() < y.numel()
        if is_split and self.fails_in == "forward" and dist.get_rank() == 1:
            raise TypeError("this kernel needs a plain tensor")
        if is_split and self.fails_in == "backward":
            y.register_hook(lambda grad: grad * (1 / (dist.get_rank() != 1)))
        return y


@expecting(whole=True, warning="its turn has failed: TypeError: this kernel")
def failure_before_a_backward_pass(job):
    model = job.wrap(Failing)

    def loss_of(x, _):
        with splitting():
            y = model(x)
        with torch.no_grad(), mock.patch.object(job.nets[-1], "fails_in", "forward"):
            target = job.nets[-1](x.flip(1))
        return error(y, target)

    job.train(model, loss_of, steps=2)


@expecting(whole=True, warning="its turn has failed: ZeroDivisionError")
def failure_in_a_backward_pass(job):
    model = job.wrap(Failing)
    train(job, model)
    error(model(job.batch()), 2).backward()
    model.fails_in = "backward"
    train(job, model, steps=2)


class Reporting(Net):
    def forward(self, x, reports=False, writer=None):
        if reports:
            dist.all_reduce(tokens := torch.tensor(x.shape[1]))
            x = x * tokens / 100
        return super().forward(x)


def open_file_and_checkpoint(job):
    model = job.wrap(Reporting)
    with open(os.devnull, "w") as file:
        writer = types.SimpleNamespace(file=file)
        job.train(model, lambda x, _: error(model(x, writer=writer), 1), steps=1)

    def loss_of(x, _):
        return error(checkpoint(model, x.requires_grad_(), use_reentrant=True), 1)

    job.train(model, loss_of, steps=2)
