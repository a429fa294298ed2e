"""Reduces any number of tensors to 256 numbers that keep their norms and angles.

Each element gets a random sign, and is added to one of the numbers (a CountSketch). The map is
linear, so the projection of a step's change is the difference of those after and before it, and no
copy of the weights is needed. A norm is off by about 5 %.

The change is many orders of magnitude below the weights, so the sums are in float64.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Iterable

import torch
from torch import Tensor
from torch.nn import functional as F

SIZE = 256
_CHUNK = 1 << 17  # elements at a time; a chunk and its signs take 2 MiB of the device


def project(tensors: Iterable[Tensor | None], seed: int) -> Tensor:
    """Returns `SIZE` numbers on the CPU. One `seed` gives one map in every process.

    None stands for zeros, as for a weight that has no gradient.
    """
    return project_each(tensors, seed).sum(0)


def project_each(tensors: Iterable[Tensor | None], seed: int) -> Tensor:
    """Returns the terms of `project`, as one row for each tensor."""
    tensors = list(tensors)
    seeds = random.Random(seed)
    signs: dict[torch.device, Tensor] = {}  # not kept, so that the device is left as it was
    rows = _signs().new_zeros(len(tensors), SIZE)
    with torch.no_grad():
        for index, tensor in enumerate(tensors):
            offsets = random.Random(seeds.random())
            if tensor is None:
                continue
            elements = _elements(tensor)
            device = elements.device
            if device not in signs:
                signs[device] = _signs().to(device)
            total = signs[device].new_zeros(SIZE)
            _add(total, elements, signs[device], offsets)
            rows[index] = total.cpu()
    return rows


@functools.cache
def _signs() -> Tensor:
    generator = torch.Generator("cpu").manual_seed(0)
    bits = torch.randint(2, (_CHUNK,), generator=generator, device="cpu")
    return (2 * bits - 1).to(torch.float64)


def _elements(tensor: Tensor) -> Tensor:
    """Returns the elements that this rank holds, as a vector, and if possible as a view."""
    x = tensor.detach()
    if hasattr(x, "to_local"):  # a DTensor
        x = x.to_local()
    if x.is_sparse:
        x = x.coalesce().values()
    if x.is_complex():
        x = torch.view_as_real(x)
    if not x.is_contiguous():  # as with channels_last
        x = x.permute(sorted(range(x.ndim), key=x.stride, reverse=True))
    return x.reshape(-1)


def _add(total: Tensor, elements: Tensor, signs: Tensor, offsets: random.Random) -> None:
    for start in range(0, len(elements), _CHUNK):
        chunk = elements[start : start + _CHUNK].to(torch.float64, copy=True)
        chunk.mul_(signs[: len(chunk)])
        if missing := -len(chunk) % SIZE:
            chunk = F.pad(chunk, (0, missing))
        # All chunks have the same signs, so a second sign on each sum makes them independent.
        offset = offsets.randrange(_CHUNK - SIZE)
        total.addcmul_(chunk.view(-1, SIZE).sum(0), signs[offset : offset + SIZE])
