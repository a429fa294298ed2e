"""Records the buffers that a checkpoint would save, such as the statistics of a BatchNorm.

Training may never read them, so equal gradients do not show that they are equal.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from seqsync.compare.probe.projection import project
from seqsync.compare.records import Buffers

_SIZE = 32  # of a projection; a record has one for each buffer and step, and is read often
# Types of 8 bits are left out, since they usually hold masks or quantized weights.
_TYPES = torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.int32, torch.int64


def project_buffers(layers: Iterable[tuple[str, nn.Module]]) -> Buffers:
    """Returns a projection of each buffer, whose norm is that buffer's root mean square.

    A layer's floating-point buffers form a group, since a variance gives a mean its scale.
    An integer buffer stands alone, since a large counter would hide the differences beside it.
    """
    groups: Buffers = {}
    for path, layer in layers:
        for attribute, x in nn.Module.named_buffers(layer, recurse=False):
            if attribute in layer._non_persistent_buffers_set or not _is_readable(x):
                continue
            name = f"{path}.{attribute}"
            group = groups.setdefault(path if x.is_floating_point() else name, {})
            projection = project([x], seed=0).view(-1, _SIZE).sum(0)
            group[name] = (projection / math.sqrt(x.numel())).tolist()
    return groups


def _is_readable(x: Tensor) -> bool:
    """Returns whether `x` has values that can be read without a whole copy or other ranks."""
    if type(x) is not Tensor or x.is_meta or x.is_nested or x.layout != torch.strided:
        return False
    has_values = 0 < x.nbytes <= x.untyped_storage().nbytes()  # offloading may free the storage
    return has_values and x.dtype in _TYPES and x.is_contiguous()
