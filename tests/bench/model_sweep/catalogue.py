"""Every case of the sweep: a tiny float32 model in train mode, and its inputs."""

import contextlib
import functools
import importlib
import random
import re
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from torch import nn

# Stops a default size that the tables miss before it fills the memory.
LARGEST_PARAMETER = 2**23
RATE = re.compile(r"drop(out|_?path|_rate|_prob)|layerdrop|pdrop")


class Case(NamedTuple):
    name: str
    family: str
    build: Callable[[], tuple[nn.Module, dict]]
    text: bool = False  # whether its batch can be padded


@functools.cache
def cases():
    """By name. The libraries' own lists decide, so a new model is a new case."""
    sources = ("language", "multimodal", "diffusion", "plain")
    modules = [importlib.import_module(f"model_sweep.{name}") for name in sources]
    return {case.name: case for module in modules for case in module.cases()}


def seed(value):
    torch.manual_seed(value)
    np.random.seed(value)
    random.seed(value)


def instance(name, padded=False, variant=0):
    """The same model and keyword arguments at every call with this `variant`."""
    return prepare(cases()[name].build, padded, variant)


def prepare(build, padded=False, variant=0):
    seed(variant)
    with contextlib.ExitStack() as stack:
        stack.push(nn.modules.module.register_module_parameter_registration_hook(_limit_size))
        torch.use_deterministic_algorithms(True)  # which fills torch.empty() with NaN
        stack.callback(torch.use_deterministic_algorithms, False)
        model, inputs = build()
    for module in model.modules():
        if isinstance(module, nn.modules.dropout._DropoutNd):
            module.p = 0.0
        for key, value in vars(module).items():
            if type(value) is float and RATE.search(key):
                setattr(module, key, 0.0)
    with torch.no_grad():
        for p in model.float().parameters():
            # A gate of zeros would hide its whole branch, and equal scales a permutation.
            if p.is_floating_point() and p.numel() and not p.min() < p.max():
                p.nan_to_num_().add_(torch.randn_like(p), alpha=0.1)
    return model.train(), _pad(inputs) if padded else inputs


def _limit_size(module, name, parameter):
    if parameter is not None and parameter.numel() > LARGEST_PARAMETER:
        raise ValueError(f"{type(module).__name__}.{name} has shape {tuple(parameter.shape)}")


def _pad(inputs):
    """A batch of 2, in which the last two thirds of the second sample are padding."""
    ids = torch.cat([inputs["input_ids"], inputs["input_ids"].flip(1)])
    mask = torch.ones_like(ids)
    mask[1, ids.shape[1] // 3 :] = 0
    labels = ids.where(mask > 0, -100)
    return {**inputs, "input_ids": ids * mask, "attention_mask": mask, "labels": labels}
