"""Records the buffers that a checkpoint would save, such as the statistics of a BatchNorm.

Training may never read them, so equal gradients do not show that they are equal.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from seqsync.compare.probe.projection import project
from seqsync.compare.records import BuffersOfStep, Projection

_SIZE = 32  # of a projection, since each buffer has two in every step
_BYTES_MAX = 1 << 20  # of a buffer, since the probe keeps a copy
# Types of 8 bits are left out, since they usually hold masks or quantized weights.
_TYPES = torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.int32, torch.int64


class BufferWatch:
    def __init__(self) -> None:
        self._first: dict[str, Tensor] = {}  # the first values of each buffer, in CPU memory

    def measure(self, layers: Iterable[tuple[str, nn.Module]]) -> BuffersOfStep:
        """Returns the projections of the buffers of the named `layers`.

        A layer's floating-point buffers form a group, since a variance gives a mean its scale.
        An integer buffer stands alone, since a large counter would hide the differences beside it.
        """
        buffers = BuffersOfStep({}, {}, [])
        for path, layer in layers:
            for attribute, x in nn.Module.named_buffers(layer, recurse=False):
                if attribute in layer._non_persistent_buffers_set or not x.numel():
                    continue
                name = f"{path}.{attribute}"
                if not _is_readable(x):
                    buffers.skipped.append(name)
                    continue
                group = path if x.is_floating_point() else name
                values = x.detach().to("cpu", copy=True)
                is_written = self._is_written(name, values)
                # A constant infinity or NaN would spoil the projection of the other elements.
                values = values.where(is_written | values.isfinite(), 0)
                buffers.groups.setdefault(group, {})[name] = _projection(values)
                if is_written.any():
                    buffers.written[name] = _projection(values.where(is_written, 0))
        return buffers

    def _is_written(self, name: str, values: Tensor) -> Tensor:
        first = self._first.setdefault(name, values)
        if first.shape != values.shape:
            return torch.ones_like(values, dtype=torch.bool)
        return (values != first) & ~(values.isnan() & first.isnan())


def _projection(x: Tensor) -> Projection:
    """Returns a projection whose norm is the root mean square of `x`."""
    sums = project([x.contiguous()], seed=0).view(-1, _SIZE).sum(0)
    return (sums / math.sqrt(x.numel())).tolist()


def _is_readable(x: Tensor) -> bool:
    """Returns whether `x` is small, and has values that this rank can read alone."""
    if type(x) is not Tensor or x.is_meta or x.is_nested or x.layout != torch.strided:
        return False
    has_values = x.nbytes <= x.untyped_storage().nbytes()  # offloading may free the storage
    return has_values and x.dtype in _TYPES and x.nbytes <= _BYTES_MAX
