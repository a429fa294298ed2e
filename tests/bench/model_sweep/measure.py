"""Runs a case whole or split, and compares the two."""

import contextlib
import dataclasses
import io
import math
import os
from collections.abc import Mapping
from typing import NamedTuple
from unittest import mock

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only
from torch.utils.flop_counter import flop_registry

import seqsync.torch
from model_sweep import catalogue

# A larger error in float32 is wrong, whatever a run in float64 gives.
LARGEST_ROUNDING_ERROR = 1e-3
# That of GPUs. With "daemon", the models take the default route of CPUs.
TRANSPORT = "device"


class Run(NamedTuple):
    values: dict  # of arrays: "output...", "buffer.NAME" and "gradient.NAME"
    flops: int = 0
    reported_share: float | None = None
    gather: str = ""


class Flops(TorchDispatchMode):
    """Counts products and convolutions, but not fused attention: planned attention runs in C."""

    total = 0

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        out = operator(*args, **kwargs or {})
        name = operator.name()
        if "grouped_mm" in name:
            self.total += 2 * args[0].numel() * args[1].shape[-1]
        elif "rnn_layer" in name:
            self.total += 2 * args[0].shape[:-1].numel() * (args[1].numel() + args[2].numel())
        elif "attention" not in name and (formula := flop_registry.get(operator.overloadpacket)):
            self.total += formula(*args, **kwargs or {}, out_val=out)
        return out


def tensors(value, path="output"):
    if isinstance(value, torch.Tensor):
        yield path, value
    elif isinstance(value, Mapping | list | tuple):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from tensors(item, f"{path}.{key}")
    elif dataclasses.is_dataclass(value):
        yield from tensors(vars(value), path)


def loss_of(outputs):
    """The model's own loss, or else a fixed random weighting of its outputs."""
    if "output.loss" in outputs:
        return outputs["output.loss"].sum()
    generator = torch.Generator().manual_seed(2)
    terms = [x for x in outputs.values() if x.requires_grad]
    return sum((x * torch.randn(x.shape, generator=generator)).mean() for x in terms)


def _call(model, inputs):
    catalogue.seed(1)
    return dict(tensors(model(**tree_map_only(torch.Tensor, torch.clone, inputs))))


def _step(model, inputs):
    outputs = _call(model, inputs)
    loss_of(outputs).backward()
    return outputs


def _values(model, inputs, outputs, padded):
    gradients = {name: p.grad for name, p in model.named_parameters()}
    state = [*tensors(dict(model.named_buffers()), "buffer"), *tensors(gradients, "gradient")]
    values = {key: np.array(x.detach().numpy()) for key, x in (*outputs.items(), *state)}
    if padded:
        real = inputs["attention_mask"].numpy() > 0
        for key in outputs:
            if values[key].shape[:2] == real.shape:
                values[key] = values[key][real]
            elif values[key].shape[:1] == (real.size,):
                values[key] = values[key][real.flatten()]
    return values


def _flops(model, inputs):
    """In a call of its own, so that the compared call runs as a user's does."""
    with Flops() as counter:
        _call(model, inputs)
    return counter.total


def _parallelized(model):
    return seqsync.torch.parallelize(model, transport=TRANSPORT)


def whole(name, padded=False):
    model, inputs = catalogue.instance(name, padded)
    values = _values(model, inputs, _step(model, inputs), padded)
    for key, value in values.items():
        if not key.startswith("buffer") and np.isnan(value).any():
            raise ValueError(f"{key} has NaN in one process")
    if not any(value.any() for key, value in values.items() if key.startswith("gradient")):
        raise ValueError("all gradients are zero in one process")
    return Run(values, _flops(model, inputs))


def in_float64(name, padded, is_split):
    model, inputs = catalogue.instance(name, padded)
    if hasattr(model, "set_experts_implementation"):
        model.set_experts_implementation("eager")  # grouped_mm has no float64
    inputs = tree_map_only(
        torch.Tensor, lambda x: x.double() if x.is_floating_point() else x, inputs
    )
    model = _parallelized(model.double()) if is_split else model.double()
    # Some models name a narrower type themselves.
    with mock.patch.multiple(torch, float32=torch.float64, bfloat16=torch.float64):
        with mock.patch.multiple(
            torch.Tensor, float=torch.Tensor.double, bfloat16=torch.Tensor.double
        ):
            return Run(_values(model, inputs, _step(model, inputs), padded))


@mock.patch.dict(os.environ, SEQSYNC_SKIP_PADDING="1")
def split(name, padded=False):
    """Called on every rank. Skipped padding is the harder case."""
    model, inputs = catalogue.instance(name, padded)
    outputs = _step(_parallelized(model), inputs)
    share, gather = None, ""
    if hasattr(seqsync.torch, "explain"):  # Earlier versions can be measured too.
        with contextlib.redirect_stdout(io.StringIO()):
            report = seqsync.torch.explain(model)
        share = report.split_share
        for largest in report.gathers[:1]:
            source = os.path.basename(largest.source)
            gather = f"{largest.operator} of {largest.bytes / 1024:.0f} KiB at {source}"
    values = _values(model, inputs, outputs, padded)  # after the report, since reading gathers
    return Run(values, _flops(model, inputs), share, gather)


def in_ddp(name, padded=False):
    """Runs a step of DDP, in which each rank has inputs of its own. SEQSYNC_SPLIT may split it."""
    model, _ = catalogue.instance(name, padded)
    _, inputs = catalogue.instance(name, padded, variant=torch.distributed.get_rank())
    wrapper = torch.nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
    outputs = _step(wrapper, inputs)
    share = seqsync.torch.explain(model).split_share if "SEQSYNC_SPLIT" in os.environ else None
    return Run(_values(model, inputs, outputs, padded), reported_share=share)


def _size(array):
    return float(np.abs(array[np.isfinite(array)].astype(np.float64)).max(initial=0))


def error(actual, expected):
    """The largest relative error and its place, on the scales of parity.py."""
    if odd := actual.keys() ^ expected.keys():
        return math.inf, f"{min(odd)} exists on one side only"
    largest = max(_size(x) for key, x in expected.items() if key.startswith("gradient"))
    errors = []
    for key, y in expected.items():
        x, scale = actual[key], _size(y)
        if x.shape != y.shape or x.dtype != y.dtype:
            return math.inf, f"{key} is {x.dtype}{x.shape}, not {y.dtype}{y.shape}"
        if key.startswith("gradient"):
            scale = min(largest, 20 * max(scale, 1e-2 * largest))
        differs = (x != y) & ~(np.isnan(x) & np.isnan(y))
        gaps = np.abs(x[differs].astype(np.float64) - y[differs])
        gap = float(gaps.max(initial=0)) if np.isfinite(gaps).all() else math.inf
        errors.append((gap / max(scale, 1e-30), key))
    return max(errors)


def worst_error(runs, reference):
    return max(error(run.values, reference.values) for run in runs)


def share(runs, reference):
    """The lower of the counted and the reported share of split FLOPs. None on one rank."""
    ranks = len(runs)
    if ranks == 1:
        return None
    repeated = (sum(run.flops for run in runs) / reference.flops - 1) / (ranks - 1)
    reported = [run.reported_share for run in runs if run.reported_share is not None]
    return max(0.0, min(1.0, 1 - repeated, *reported))
