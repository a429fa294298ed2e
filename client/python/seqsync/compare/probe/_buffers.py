"""Records the buffers that a checkpoint would save, such as the statistics of a BatchNorm.

Training may never read them, so equal gradients do not show that they are equal.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from seqsync.compare.probe.projection import project
from seqsync.compare.records import Projection

_SIZE = 32  # of a projection; a record has one for each layer and step, and is read often


def project_buffers(layers: Iterable[tuple[str, nn.Module]]) -> dict[str, Projection]:
    """Returns a projection for each group of buffers, by the names of its members."""
    projections = {}
    for path, layer in layers:
        for group in _groups_in(layer):
            if group and all(map(_is_readable, group.values())):
                name = f"{', '.join(group)} in {path}"
                projections[name] = project(group.values(), 0).view(-1, _SIZE).sum(0).tolist()
    return projections


def _groups_in(layer: nn.Module) -> list[dict[str, Tensor]]:
    """Groups a layer's floating-point buffers, since a mean near 0 has no scale by itself.

    Each other buffer stands alone, since a large counter would hide the differences beside it.
    """
    floats = {}
    others = []
    for name, x in nn.Module.named_buffers(layer, recurse=False):
        if name in layer._non_persistent_buffers_set:
            continue
        if x.is_floating_point():
            floats[name] = x
        else:
            others.append({name: x})
    return [floats, *others]


def _is_readable(x: Tensor) -> bool:
    """Leaves out quantized weights, and tensors whose reading may need a copy or other ranks."""
    if type(x) is not Tensor or x.is_meta or x.is_nested or x.layout != torch.strided:
        return False
    return x.itemsize > 1 and not x.is_quantized and x.is_contiguous()
