"""Runs a sample in one process and on all ranks, and compares results and gradients."""

from __future__ import annotations

import importlib
import math
import warnings
from typing import NamedTuple

import torch
from torch import Tensor, nn

from seqsync.torch._api.parallelize import parallelize
from seqsync.torch._models.adapter import Adapter
from seqsync.torch._samples.sample import Draw, Sample
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.interop.custom import whole
from seqsync.torch._sharded.operators import tensors_in


class SampleOutcome(NamedTuple):
    error: float  # the largest relative error
    worst: str  # the tensor that has it
    tolerance: float
    gathers: list[str]  # the operators that have gathered

    @property
    def is_right(self) -> bool:
        return self.error <= self.tolerance


class _Model(nn.Module):
    def __init__(self, sample: Sample, device: torch.device) -> None:
        super().__init__()
        self.sample = sample
        self.draw = Draw(device, sample.dtype_on(device))
        self.gathers: list[str] = []

    def forward(self) -> list[Tensor]:
        self.draw.rewind()
        results = self.sample.run(importlib.import_module(self.sample.library), self.draw)
        if running.call:
            self.gathers = sorted({operator for operator, _ in running.call.gathers})
        return [whole(x) for x in tensors_in([results], [])]


class SampleComparison:
    """The constructor runs the sample in this process alone, and raises what the kernel raises."""

    def __init__(self, sample: Sample, device: torch.device) -> None:
        self._model = _Model(sample, device)
        self._expected = _results_and_gradients(self._model)
        for name, x in self._expected.items():
            if x.isnan().any():
                raise FloatingPointError(f"{name} has NaNs")

    def run_split(self, transport: str = "auto") -> SampleOutcome:
        """Runs the sample on all ranks. It is collective, and can be called once."""
        model = parallelize(self._model, transport=transport)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "a training (call|step)")  # saves little, being tiny
            found = _results_and_gradients(model)
        Adapter.needed(model).context.close()

        errors = {
            name: _relative_error(found.get(name), self._expected.get(name))
            for name in self._expected | found
        }
        worst = max(errors, key=errors.__getitem__)
        # Both runs round, and they add up the gradient of a weight in different orders.
        tolerance = max(1e-4, 4 * torch.finfo(model.draw.dtype).eps)
        return SampleOutcome(errors[worst], worst, tolerance, model.gathers)


def _results_and_gradients(model: _Model) -> dict[str, Tensor]:
    model.zero_grad()
    generator = torch.Generator().manual_seed(1)
    values = {}
    losses = []
    for index, result in enumerate(model()):
        # A copy, since some kernels overwrite their results in the backward pass.
        values[f"result {index}"] = result.detach().clone()
        if result.requires_grad:
            gradient = torch.randn(result.shape, generator=generator).to(result.device)
            losses.append((result * gradient).sum())
    if losses:
        torch.stack(losses).sum().backward()
    for name, parameter in model.draw.named_parameters():
        if parameter.grad is not None:
            values[f"the gradient of {name}"] = parameter.grad
    return {name: x.cpu().double() for name, x in values.items()}


def _relative_error(found: Tensor | None, expected: Tensor | None) -> float:
    if found is None or expected is None or found.shape != expected.shape:
        return math.inf
    differs = found != expected  # equal infinities do not, as in the log-sum-exp of an empty row
    if not differs.any():
        return 0.0
    error = float((found - expected)[differs].norm() / expected[expected.isfinite()].norm())
    return math.inf if math.isnan(error) else error
