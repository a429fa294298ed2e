"""A write through NumPy or DLPack reaches its sharded tensor, or the call does not stay split."""

import numpy as np
import pytest
import torch
from support.parity import assert_close, assert_same_gradients, pair
from support.split import jobs
from torch import nn

import seqsync.torch

EXPORTS = {
    "numpy": lambda x: x.detach().cpu().numpy(),
    "__array__": lambda x: np.asarray(x.detach()),
    "__dlpack__": lambda x: torch.from_dlpack(x.detach()),
}


class Exporting(jobs.Net):
    def __init__(self, export="numpy", writes=True):
        super().__init__()
        self.export, self.writes = export, writes

    def run_block(self, block, x):
        x = block(x)
        array = EXPORTS[self.export](x)
        if self.writes:
            array[:, ::2] = 0
        return x * float(abs(array).max())


def compare(model, reference, change=lambda y: None):
    x, results = torch.randn(1, 40, jobs.WIDTH), []
    for each in (model, reference):
        torch.manual_seed(1)
        results.append(each(x))
        change(results[-1])
        results[-1].square().mean().backward()
    assert_close(*results)
    assert_same_gradients(model, reference)


def halve(y):
    y.detach().numpy()[:, ::2] /= 2


def halve_on_each_ranks_own_route(module, args, y):
    if seqsync.torch.rank() == 0:
        y.sum()  # so the hook gets a whole copy
    halve(y)


def exact_cases():
    torch.manual_seed(0)
    for export in EXPORTS:
        compare(*pair(Exporting(export, writes=False)))
    compare(*pair(nn.Linear(jobs.WIDTH, 8192)), halve)  # an output that stays sharded
    models = pair(jobs.Net())
    for each in models:
        each.blocks[0].register_forward_hook(halve_on_each_ranks_own_route)
    compare(*models)


@pytest.mark.oldest
def test_reads_and_some_writes_are_exact(ranks):
    ranks(exact_cases)


def write_in_the_call(export):
    model = seqsync.torch.parallelize(Exporting(export))
    with pytest.raises(seqsync.Error, match=rf"{export}\(\) at .* is written.* copy the array"):
        model(torch.ones(1, 40, jobs.WIDTH))


@pytest.mark.parametrize("export", EXPORTS)
def test_a_write_to_a_copy_is_refused(ranks, export):
    ranks(write_in_the_call, export)


@jobs.expecting(whole=True, warning="is written, which its tensor would miss")
def training(job):
    model = job.wrap(Exporting)
    job.train(model, lambda x, _: jobs.error(model(x), x))


def test_in_turns_such_a_call_runs_whole(launch):
    launch(jobs.compare, 2, jobs.cases("DDP", training))
