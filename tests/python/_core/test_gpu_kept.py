"""Kept attention in each kernel of the mock GPU."""

import itertools

import mock_gpu
import pytest
import torch
from support.core.kept import WIDTH, Model, no_warning, plain, reentrant
from support.parity import gradient
from torch import nn

import seqsync.torch


def step_on_gpu(split, backend, run, keeps):
    """Returns the kernels of the backward pass, and all that the step has computed or drawn."""
    model = Model(0.25).to("cuda", torch.bfloat16)
    seqsync.torch.parallelize(model, keep_attention=keeps, split=split)
    torch.cuda.manual_seed(0)
    x, context = (torch.randn(1, n, WIDTH).to("cuda", torch.bfloat16) for n in (70, 5))
    with nn.attention.sdpa_kernel(backend), no_warning():
        with torch.autograd.graph.save_on_cpu():
            loss = model(x, context, run)
        with mock_gpu.counting() as counts:
            loss.backward()
    return counts["attention"], [loss, gradient(model), torch.rand(1, device="cuda")]


def on_gpus():
    kinds = nn.attention.SDPBackend
    backends = kinds.CUDNN_ATTENTION, kinds.FLASH_ATTENTION, kinds.EFFICIENT_ATTENTION
    cases = [*itertools.product(["heads"], backends, [reentrant])]
    cases += [("heads", backends[1], plain), ("keys", backends[1], reentrant)]
    for case in cases:
        both_kernels, expected = step_on_gpu(*case, keeps=False)
        kernels, actual = step_on_gpu(*case, keeps=True)
        assert both_kernels == 2 * kernels > 0, case
        assert all(map(torch.equal, actual, expected)), case


@pytest.mark.thorough
def test_kernels_of_gpus_with_dropout(gpus):
    gpus(on_gpus)
