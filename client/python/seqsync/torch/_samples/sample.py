"""A sample is a function that calls a kernel on random operands, and returns its results.

    @sample("liger_kernel.transformers.functional")
    def liger_rms_norm(library: ModuleType, draw: Draw) -> object:
        return library.liger_rms_norm(draw.tokens(2, 12, 32), draw.weight(32), 1e-6)

It runs on users' GPUs too, so its shapes and dtypes must be ones that the real kernel takes there.
"""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType
from typing import NamedTuple

import torch
from torch import Tensor, nn

from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.interop.entry import wrap_whole
from seqsync.torch._sharded.tensor import redistribute


class Draw(nn.Module):
    """The operands of a sample. The first run draws them, and later runs get the same ones.

    Activations are parameters too, so that their gradients are compared like those of weights.
    """

    def __init__(self, device: torch.device, dtype: torch.dtype) -> None:
        super().__init__()
        self.device = device
        self.dtype = dtype
        self.operands = nn.ParameterList()
        self.layers = nn.ModuleList()
        self.rewind()

    def rewind(self) -> None:
        self._operands_used = 0
        self._layers_used = 0
        self._generator = torch.Generator().manual_seed(0)

    def weight(self, *shape: int, scale: float = 1, dtype: torch.dtype | None = None) -> Tensor:
        """Returns a parameter with normally distributed values."""
        values = scale * torch.randn(shape, generator=self._generator)
        if self._operands_used == len(self.operands):
            self.operands.append(values.to(self.device, dtype or self.dtype))
        parameter: Tensor = self.operands[self._operands_used]
        self._operands_used += 1
        return parameter

    def tokens(
        self, *shape: int, axis: int = 1, scale: float = 1, dtype: torch.dtype | None = None
    ) -> Tensor:
        """Returns normally distributed activations, which the ranks split along `axis`."""
        x = self.weight(*shape, scale=scale, dtype=dtype).clone()
        call = running.call
        if call is None:
            return x
        split = redistribute(wrap_whole(call, x), call, (axis % x.ndim,), call.blocks(shape[axis]))
        return split.clone()

    def integers(self, limit: int, *shape: int) -> Tensor:
        """Returns int64 values below `limit`, such as labels. They are not split."""
        return torch.randint(limit, shape, generator=self._generator).to(self.device)

    def layer(self, build: Callable[[], nn.Module]) -> nn.Module:
        """Returns the module of `build`, with noise on its weights: initial ones hide mistakes."""
        if self._layers_used == len(self.layers):
            with torch.random.fork_rng(devices=()), torch.no_grad():
                torch.default_generator.manual_seed(len(self.layers))
                layer = build()
                for parameter in layer.parameters():
                    parameter.add_(0.1 * torch.randn(parameter.shape).to(parameter))
            self.layers.append(layer.to(self.device, self.dtype))
        self._layers_used += 1
        return self.layers[self._layers_used - 1]


SampleFunction = Callable[[ModuleType, Draw], object]  # returns a tensor, or a tuple with some


class Sample(NamedTuple):
    library: str  # the module that `run` gets
    run: SampleFunction
    needs_half: bool = False  # even on a CPU, where the others run in float32

    def dtype_on(self, device: torch.device) -> torch.dtype:
        if device.type != "cuda":
            return torch.float16 if self.needs_half else torch.float32
        has_bfloat16 = torch.cuda.get_device_capability(device) >= (8, 0)
        return torch.bfloat16 if has_bfloat16 else torch.float16


SAMPLES: dict[str, Sample] = {}


def sample(
    library: str, name: str = "", needs_half: bool = False
) -> Callable[[SampleFunction], SampleFunction]:
    """Registers a function. With a `name` for each, one function can serve several libraries."""

    def register(function: SampleFunction) -> SampleFunction:
        key = name or function.__name__
        assert key not in SAMPLES, f"two samples are named {key}"
        SAMPLES[key] = Sample(library, function, needs_half)
        return function

    return register
