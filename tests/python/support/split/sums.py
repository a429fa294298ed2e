"""Compares the daemon's sums of DDP's gradients with those of the plain run."""

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from seqsync import _run_job
from support.split.jobs import WIDTH, Net, assert_same, error, run
from support.split.variable import set_variable


def compare_sums(cases):
    """Compares each loop with its plain run. Returns the log, and the bytes summed in each loop."""
    cases = [case if isinstance(case, tuple) else (case, "DDP") for case in cases]
    expected = [run(*case) for case in cases]
    lines = set_variable(2)
    summed = []
    for case, plain in zip(cases, expected, strict=True):
        before = _run_job.summed_bytes
        assert_same(run(*case), plain, *case, 2)
        summed.append(_run_job.summed_bytes - before)
    return lines, summed


def train(job, model, steps=3):
    job.train(model, lambda x, _: error(model(x), x), steps=steps)


def usual(job):
    model = job.wrap()
    train(job, model)
    assert getattr(model, "process_group", dist.group.WORLD) is dist.group.WORLD


class WithSparseTable(Net):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(8, WIDTH, sparse=True)

    def forward(self, x):
        return super().forward(x + self.table(x.argmax(-1) % 8))


def sparse_table(job):
    train(job, job.wrap(WithSparseTable))


class Product(nn.Module):
    """Has its input as its gradient, in a bucket of several chunks."""

    def __init__(self, dtype):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(2_500_003, dtype=dtype))

    def forward(self, x):
        return (self.weight * x).sum()


def summed_share(dtype):
    """Checks an average that every type holds exactly. Returns the daemon's share of it."""
    model = DistributedDataParallel(Product(dtype))
    weight = model.module.weight
    shape = dist.get_world_size(), len(weight)
    inputs = torch.randint(32, shape, generator=torch.Generator().manual_seed(0)).to(dtype)
    inputs[0, :2] = torch.tensor([torch.inf, torch.nan])  # for which a loss scaler looks
    before = _run_job.summed_bytes
    model.reducer.prepare_for_backward([])
    (weight * inputs[dist.get_rank()]).sum().backward()
    torch.testing.assert_close(weight.grad, inputs.mean(0), rtol=0, atol=0, equal_nan=True)
    return (_run_job.summed_bytes - before) / weight.nbytes
