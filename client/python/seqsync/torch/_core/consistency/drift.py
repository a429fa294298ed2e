"""Compares all weights every few steps, and tells the user why trainable ones have drifted apart.

Equal gradients keep them equal, unless the script does something else on some ranks:

    if rank() == 0:
        model.load_state_dict(checkpoint)                   # or only that rank steps
    weight.copy_(round_stochastically(weight - update))     # with each rank's own random numbers

The two need different remedies. So each rank notes what has happened to its weights since the last
comparison. If that is alike on all ranks, and only their random states differ, it is the second.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.errors import Error
from seqsync.torch._core import streams
from seqsync.torch._core.consistency import differences, replicas
from seqsync.torch._internals import compat
from seqsync.torch._transport.group import Group

# Stochastic rounding adds at most a last place in each step, so it stays within this multiple of
# the tolerance until the next comparison.
_FEW_LAST_PLACES = 4

_ON_EVERY_RANK = "load checkpoints, swap weights and step the optimizer on every rank"
_STOCHASTIC_ROUNDING = (
    "all ranks have updated it, it differs only in its last places, and their random states "
    "differ, as when the optimizer uses stochastic rounding; give that the same random numbers on "
    "every rank, as in `with torch.random.fork_rng(): torch.manual_seed(step); optimizer.step()`, "
    "or keep the trainable parameters in float32"
)


class Drift:
    """The comparisons within one group of ranks."""

    def __init__(self) -> None:
        # All as of the latest comparison.
        self._writes: dict[str, int] = {}
        self._optimizer_steps = 0

    def check(self, group: Group, weights: Mapping[str, Tensor], device: torch.device) -> None:
        """Raises on every rank if a weight differs by more than rounding. Collective."""
        if group.size == 1:
            return
        sampled = differences.offloaded(weights, device)  # Each call compares those too.
        find = functools.partial(differences.differences, group, weights, device, sampled)
        found = differences.lasting(group, find)
        if found:
            name = found[0].name
            is_slight = all(_is_slight(weights[each.name], each.excess) for each in found)
            update = self._update(name, weights[name]) if is_slight else None
            is_stochastic = _is_stochastic(group.objects(update))
            remedy = _STOCHASTIC_ROUNDING if is_stochastic else _ON_EVERY_RANK
            raise Error(f"{found[0].text}; {remedy}", "PARAMETER_MISMATCH")
        self._writes = {name: compat.write_count(x) for name, x in weights.items()}
        self._optimizer_steps = replicas.optimizer_steps()

    def _update(self, name: str, x: Tensor) -> _Update | None:
        """Returns what has happened to the weight `x`, unless it is unchanged or unknown."""
        if name not in self._writes:
            return None
        writes = compat.write_count(x) - self._writes[name]
        steps = replicas.optimizer_steps() - self._optimizer_steps
        if not (writes or steps):
            return None
        random_states = tuple(streams.torch_digests(x.device))
        return _Update((writes, steps, replicas.learning_rates()), random_states)


class _Update(NamedTuple):
    """What one rank has done to a weight since the latest comparison."""

    work: tuple[int, int, list[float]]  # writes in place, optimizer steps, and learning rates
    random_state: tuple[int, ...]  # checksums of PyTorch's generators


def _is_slight(x: Tensor, excess: float) -> bool:
    is_16_bit = x.dtype in (torch.bfloat16, torch.float16)
    return x.requires_grad and is_16_bit and excess <= _FEW_LAST_PLACES


def _is_stochastic(updates_by_rank: list[_Update | None]) -> bool:
    updates = [update for update in updates_by_rank if update is not None]
    if len(updates) < len(updates_by_rank):
        return False
    has_equal_work = all(update.work == updates[0].work for update in updates)
    return has_equal_work and len({update.random_state for update in updates}) > 1
