"""Keeps ZeRO-2 from holding its partition of the gradients twice.

DeepSpeed collects each further backward pass in a second partition, and adds that to the first at
the end. Turns are further passes, so a job without accumulation would need more memory than in the
plain run. Here each gradient is added at once, and DeepSpeed later adds zeros that take no memory.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from seqsync import _patches

_NEEDED = "all_grad_tensors", "copy_grads_in_partition", "use_grad_accum_attribute"


def install(optimizer: Any) -> None:
    """Patches a ZeRO optimizer, if it keeps its sums in the known way."""
    if not all(hasattr(optimizer, name) for name in _NEEDED):
        return
    if optimizer.cpu_offload or optimizer.use_grad_accum_attribute:
        return
    groups = enumerate(optimizer.params_in_partition)
    places = {id(p): (group, i) for group, weights in groups for i, p in enumerate(weights)}

    def keep(original: Callable[..., None], p: Tensor, *args: object) -> None:
        group, position = places.get(id(p), (None, 0))
        sums = optimizer.all_grad_tensors.get(group)
        if not sums or p.grad is None or p.grad.layout != torch.strided:
            original(p, *args)
            return
        sums[position].add_(p.grad)
        p.grad.data = p.grad.new_zeros(()).expand(p.grad.shape)

    _patches.deepspeed_partition.wrap(keep, of=optimizer)
