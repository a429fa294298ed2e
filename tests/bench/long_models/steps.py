"""Runs training steps of one model on a rank, without and then with SEQSYNC_SPLIT."""

import contextlib
import faulthandler
import io
import os

import mock_gpu
import torch
from model_sweep.measure import tensors
from support.gpus import process_group
from support.split.variable import set_variable
from torch.utils._pytree import tree_map_only

import seqsync.torch


def measure(build, inputs, folder, deadline):
    """Returns the peaks above the weights and their gradients, and the collectives of a step."""
    faulthandler.dump_traceback_later(deadline, exit=True)
    process_group("nccl", folder)
    with torch.device("cuda"):
        model = build()
    model.to("cuda", torch.bfloat16).train()
    for p in model.parameters():
        p.grad = torch.zeros_like(p) if p.requires_grad else None
    weights = torch.cuda.memory_allocated()
    _step(model, inputs, 4)
    plain = torch.cuda.max_memory_allocated() - weights

    set_variable(2)
    os.environ["SEQSYNC_SPLIT_ABOVE"] = "0"  # These few layers need little of the GPU.
    wrapped = torch.nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
    weights = torch.cuda.memory_allocated()
    _, few, many = (_step(wrapped, inputs, quarters) for quarters in (1, 1, 4))
    split = torch.cuda.max_memory_allocated() - weights
    return {"plain": plain, "split": split, "collectives": [few, many], **_explanation(model)}


def _step(model, inputs, quarters):
    """Returns its number of collectives."""
    with torch.device("cuda"):
        batch = tree_map_only(torch.Tensor, _in_16_bits, inputs(quarters))
    torch.cuda.reset_peak_memory_stats()
    with mock_gpu.counting() as seen:
        with torch.autocast("cuda", torch.bfloat16):
            outputs = dict(tensors(model(**batch)))
        main = next(x for x in outputs.values() if x.requires_grad)  # a loss comes first
        main.float().square().mean().backward()
    model.zero_grad(set_to_none=False)
    return seen["collectives"]


def _in_16_bits(x):
    return x.bfloat16() if x.is_floating_point() else x


def _explanation(model):
    with contextlib.redirect_stdout(io.StringIO()) as text:
        seqsync.torch.explain(model)
    return {"explain": text.getvalue()}
