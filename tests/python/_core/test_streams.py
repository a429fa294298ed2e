"""Dropout may draw other masks, but leaves the script's random streams on the CPU as they were."""

import random
from unittest import mock

import numpy as np
import pytest
import torch
from support.gpus import join
from support.parity import assert_same_gradients
from support.split import jobs
from support.split.variable import set_variable
from torch.nn import functional as F

import seqsync.torch
from seqsync.torch._core import twister

DRAWN_MAX = "seqsync.torch._sharded.rules.random.DRAWN_MAX"


@pytest.mark.oldest
@pytest.mark.parametrize("elements", [0, 1, 312, 32768, 32769, 624 * 100, 3_000_001])
def test_a_jump_ends_where_a_dropout_does(elements):
    for earlier_draws in (0, 1, 624):
        with torch.random.fork_rng([]):
            torch.manual_seed(elements)
            torch.rand(earlier_draws)
            with torch.random.fork_rng([]):
                F.dropout(torch.ones(elements), 0.1)
                expected = torch.get_rng_state()
            twister.skip_dropout(elements)
            assert torch.get_rng_state().equal(expected)


class Dropping(jobs.Net):
    """Has planned attention, attention with a bias, and dropout that counts as large."""

    def __init__(self, reentrant=None):
        super().__init__(reentrant=reentrant)
        self.blocks[0].attention_dropout = 0.1

    def forward(self, x):
        q = super().forward(x).unflatten(-1, (2, -1)).transpose(1, 2)
        bias = torch.linspace(0, 1, x.shape[1], device=x.device)[None]
        return F.scaled_dot_product_attention(q, q, q, bias, dropout_p=0.1).mean(1)


def next_draws():
    return torch.rand(3).tolist(), random.random(), np.random.rand()


def after_parallelize(device):
    torch.manual_seed(0)
    x = torch.randn(2, 100, jobs.WIDTH).to(device)
    models = [seqsync.torch.parallelize(Dropping().to(device)) for _ in range(2)]
    models[1].load_state_dict(models[0].state_dict())
    models[1].reentrant = False
    draws = []
    for model in (*models, Dropping().to(device)):
        torch.manual_seed(1)
        with mock.patch(DRAWN_MAX, 10):
            first = model(x)
            first.square().mean().backward()
            assert not first.equal(model(x)), "two calls have the same masks"
        draws.append(torch.rand(3).tolist())
    assert draws[0] == draws[1] == draws[2]
    assert_same_gradients(models[1], models[0])  # so the checkpoints have drawn the same masks


@pytest.mark.oldest
def test_a_split_call_leaves_the_stream_of_one_process(ranks):
    ranks(after_parallelize, "cpu")


@pytest.mark.thorough
def test_so_it_does_on_gpus(gpus):
    gpus(after_parallelize, "cuda")


def with_kernel(x, dropout_p):
    return F.dropout(x, dropout_p)


class WithKernel(Dropping):
    def forward(self, x):
        return KERNELS[0](super().forward(x), 0.1)


KERNELS = []


def in_turns(device):
    def loop(job):
        model = job.wrap(WithKernel)
        for tokens in (90, 20):  # only rank 0's first batch is split
            model(job.batch(20 if job.rank else tokens)).square().mean().backward()
            job.step(model)
        job.log.append(next_draws())

    KERNELS.append(with_kernel)
    plain = jobs.run(loop, "DDP", device)
    KERNELS[0] = seqsync.torch.register_rule(with_kernel, "x:... -> ... | dropout_p")
    set_variable(2)
    with mock.patch(DRAWN_MAX, 10), mock.patch.dict("os.environ", SEQSYNC_SPLIT_ABOVE="50"):
        split = jobs.run(loop, "DDP", device)
    assert split.probes["own tokens"] < split.probes["tokens"]
    assert split.log == plain.log


def test_so_do_turns(launch):
    launch(in_turns, "cpu")


def in_turns_on_gpus(folder):
    join(folder)
    in_turns("cuda")


@pytest.mark.thorough
def test_so_do_turns_on_gpus(gpus, tmp_path):
    gpus(in_turns_on_gpus, tmp_path)
