"""Gives inputs that differ only by rounding the values of the first rank.

Small noise that each rank draws for itself looks like rounding too. Overwriting it once changes
little, but a sampling loop would lose it at every step, and all ranks would end with one sample:

    for t in timesteps:
        x = x - model(x, t) * dt + sigma * own_noise()

There each input follows from the one before, and yet differs between the ranks in a new way. An
encoder's errors stay the same while its input does.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.errors import Error
from seqsync.torch._core.consistency import rounding
from seqsync.torch._transport.group import Group

_FED_BACK_MAX = 2  # new differences that are overwritten in one chain of inputs
_SAME_ERRORS = 0.5  # the cosine from which errors count as those of the previous call


class _Previous(NamedTuple):
    """The latest overwrite of one input."""

    values: Tensor
    errors: Tensor  # of this rank
    fed_back: int  # the number of new differences since the chain began


class Overwrites:
    """Remembers the overwritten inputs of a model until its next backward pass."""

    def __init__(self) -> None:
        self._previous: dict[str, _Previous] = {}  # by path; only those of one call

    def forget(self) -> None:
        self._previous = {}

    def remove_rounding(self, group: Group, tensors: Mapping[str, Tensor]) -> list[str]:
        """Overwrites those of `tensors` that differ only by rounding, and names them. Collective.

        The script's own tensors change, so that its later uses of them, as for the target of a
        loss, are equal on all ranks too.
        """
        floats = {
            name: x.data  # a write to it does not invalidate what autograd has saved
            for name, x in tensors.items()
            if _may_be_rounded(x)
        }
        kinds = {(name, x.shape, x.dtype, x.device.type) for name, x in floats.items()}
        common = sorted(name for name, *_ in set.intersection(*group.objects(kinds)))
        earlier = self._previous
        self.forget()
        overwritten = []
        for name in common:
            if self._adopt_first(group, name, floats[name], earlier.get(name)):
                overwritten.append(name)
        return overwritten

    def _adopt_first(self, group: Group, name: str, x: Tensor, previous: _Previous | None) -> bool:
        """Gives `x` the first rank's values if all ranks' are close, and says if it has."""
        first = x.clone(memory_format=torch.contiguous_format)
        values = _as_real(first)
        group.transport.broadcast(values)
        own = _as_real(x)
        errors = (own.float() - values.float()).nan_to_num(0, 0, 0)
        fed_back = _count_fed_back(previous, values, own, errors)
        verdicts = group.numbers(rounding.is_rounding(values, own), fed_back)
        if not all(is_close for is_close, _ in verdicts):
            return False
        if max(count for _, count in verdicts) > _FED_BACK_MAX:
            raise _fed_back_error(name)

        self._previous[name] = _Previous(values, errors, fed_back)
        if group.rank > 0:
            # An expanded axis only repeats its first index.
            unexpanded = tuple(slice(None) if stride else slice(1) for stride in x.stride())
            with torch.inference_mode(x.is_inference()):
                x[unexpanded].copy_(first[unexpanded])
        return True


def _may_be_rounded(x: Tensor) -> bool:
    is_dense = x.layout == torch.strided and not (x.is_nested or x.is_meta)
    return is_dense and x.itemsize > 1 and (x.is_floating_point() or x.is_complex())


def _as_real(x: Tensor) -> Tensor:
    return torch.view_as_real(x.resolve_conj()) if x.is_complex() else x


def _count_fed_back(previous: _Previous | None, values: Tensor, own: Tensor, errors: Tensor) -> int:
    """Returns the number of new differences in the chain of inputs that ends with `values`."""
    if previous is None or values.ndim == 0:
        return 0
    if (previous.values.shape, previous.values.device) != (values.shape, values.device):
        return 0
    if not rounding.has_same_detail(previous.values.float(), values.float()):
        return 0
    overlap = (errors * previous.errors).sum().abs()
    is_new = overlap <= _SAME_ERRORS * errors.norm() * previous.errors.norm()
    return previous.fed_back + bool(is_new and not rounding.is_negligible(values, own))


def _fed_back_error(name: str) -> Error:
    return Error(
        f"the ranks differ a little in {name} again at every call, as when they sample with a seed "
        "for each rank; for a sample on each rank, call the model inside "
        "`with seqsync.torch.unsplit(model)`, and for one common sample, draw the same noise on "
        "all ranks or broadcast the input",
        "BATCH_MISMATCH",
    )
