"""Follows the weights of a module from one call to the next.

A script may change them between two calls, on all ranks or on some:

    model.adapter = nn.Linear(64, 64)               # new: all ranks get the values of rank 0
    model.load_state_dict(expert, assign=True)      # frozen: each rank keeps what it has loaded

Ranks that compute a call together need the same frozen weights, so they compare them before each
call. A write through `.data` leaves no trace in a parameter, and so they always compare a sample.
They read all of a weight if PyTorch shows a change: another tensor, version counter or address.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core.averaging import experts, owners
from seqsync.torch._core.consistency import differences, replicas
from seqsync.torch._internals import compat
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.parts import is_wrapper

Named = Mapping[str, Tensor]


class _Stamp(NamedTuple):
    """What PyTorch tells of a change to a weight, without a read of it."""

    identity: int
    writes: list[int]
    addresses: list[int]


def of_module(module: nn.Module, parameters: Mapping[str, nn.Parameter]) -> dict[str, Tensor]:
    """Returns those of `parameters` that have values, and the module's other quantized weights.

    A tied parameter has all its names, since `load_state_dict(assign=True)` unties it.
    """
    kept = set(map(id, parameters.values()))
    found: dict[str, Tensor] = dict(parameters)
    _add_weights(found, "", module, kept)
    return {name: x for name, x in found.items() if replicas.has_values(x)}


def _add_weights(found: dict[str, Tensor], prefix: str, module: nn.Module, kept: set[int]) -> None:
    for name, parameter in compat.parameters_of(module).items():
        if parameter is not None and id(parameter) in kept:
            found[prefix + name] = parameter
            if "SCB" in vars(parameter) and (x := _int8_scales(module, parameter)) is not None:
                found[f"{prefix}{name}.SCB"] = x
    for name, buffer in compat.buffers_of(module).items():
        if buffer is not None and _is_quantized(buffer):
            found[prefix + name] = buffer
    for name, child in compat.modules_of(module).items():
        if child is not None:
            _add_weights(found, f"{prefix}{name}.", child, kept)


def _int8_scales(layer: nn.Module, parameter: Tensor) -> Tensor | None:
    """The first call of a `Linear8bitLt` of bitsandbytes moves them from its weight to itself."""
    scales: Tensor | None = vars(parameter)["SCB"]
    return getattr(getattr(layer, "state", None), "SCB", None) if scales is None else scales


def _is_quantized(buffer: Tensor) -> bool:
    """Other buffers, such as running statistics and caches, may rightly differ between ranks."""
    return is_wrapper(buffer) or (buffer.is_floating_point() and buffer.itemsize == 1)


class Weights:
    """The weights that a context had at its latest call."""

    def __init__(self) -> None:
        self.shapes: dict[str, tuple[int, ...]] = {}
        self._stamps: dict[str, _Stamp] = {}  # of the frozen ones, when the ranks last agreed
        self._accepted: list[int] = []  # digests that have differed only by rounding

    def new(self, weights: Named) -> dict[str, Tensor]:
        """Returns those that must come from rank 0: all that are added or trainable and unseen."""
        return {
            name: x
            for name, x in weights.items()
            if not replicas.is_marked_equal(x)
            and (x.requires_grad or self.shapes.get(name) != x.shape)
        }

    def remember(self, weights: Named) -> None:
        """Keeps later calls from overwriting `weights`, or frozen ones that replace them."""
        self.shapes = {name: tuple(x.shape) for name, x in weights.items()}
        for x in weights.values():
            replicas.mark_equal(x)

    def forget_comparisons(self) -> None:
        """For a group with other members."""
        self._stamps = {}
        self._accepted = []

    def compare(
        self,
        group: Group,
        weights: Named,
        device: torch.device,
        others: Mapping[str, object],
        unused: Container[int],
    ) -> set[str]:
        """Raises on all ranks of `group` unless they can compute a call on `device` together.

        They must have the same new, trainable and frozen weights. The same message compares
        `others`, and the result names those of them that differ. Collective.
        """
        if group.size == 1:
            return set()
        weights = _under_first_names(weights)
        new = self.new(weights)
        frozen = {name: x for name, x in weights.items() if not (x.requires_grad or name in new)}
        frozen = {name: x for name, x in frozen.items() if id(x) not in unused}
        parts = differences.parts_by_name(frozen)
        stamps = {name: _stamp(x, parts[name]) for name, x in frozen.items()}
        changed = {
            name for name, x in frozen.items() if self._has_changed(name, x, stamps[name], device)
        }
        digests = differences.digests(parts, in_full=changed)
        trainable = [name for name, x in weights.items() if x.requires_grad]

        differing = group.compare(weights=(list(new), trainable, digests), **others)
        checksums = differing.pop("weights", None)
        if checksums and checksums != self._accepted:
            replicas.check_trainable(group, weights)
            _check_equally_new(group, new)
            _check_frozen(group, frozen, digests)
            self._accepted = checksums
        self._stamps |= stamps
        return set(differing)

    def _has_changed(self, name: str, x: Tensor, stamp: _Stamp, device: torch.device) -> bool:
        earlier = self._stamps.get(name)
        if earlier is None or not replicas.is_marked_equal(x):  # its id may be that of a freed one
            return True
        if differences.is_offloaded(x, device):
            return (earlier.identity, earlier.writes) != (stamp.identity, stamp.writes)
        return earlier != stamp


def _under_first_names(weights: Named) -> Named:
    """One rank may have a second name for a weight, as in a decoder that it has built alone."""
    names: dict[int, str] = {}
    return {name: x for name, x in weights.items() if names.setdefault(id(x), name) == name}


def _stamp(x: Tensor, parts: Sequence[Tensor]) -> _Stamp:
    writes = [compat.write_count(each) for each in (x, *parts)]
    return _Stamp(id(x), writes, [part.data_ptr() for part in parts])


def _check_equally_new(group: Group, new: Named) -> None:
    """A rank with a new parameter would wait for a broadcast that the others never make."""
    tables = group.objects(list(new))
    for name in (name for table in tables for name in table):
        is_new = torch.tensor([name in table for table in tables], device="cpu")
        if not is_new.all():
            ranks = differences.name_ranks(group, is_new != is_new[0])
            raise Error(
                f"parameter {name} differs between {ranks}, since only some ranks have added or "
                "replaced it; add parameters, and replace trainable ones, on every rank",
                "PARAMETER_MISMATCH",
            )


def _check_frozen(group: Group, frozen: Named, digests: Mapping[str, int]) -> None:
    """Digests also differ if only some ranks have read a weight in full."""
    names = differences.differing_names(group.objects(digests))
    suspects = {name: frozen[name] for name in names}
    if found := differences.lasting(group, lambda: differences.first_difference(group, suspects)):
        raise Error(
            f"{found.text}; these ranks may compute a call together, so load or swap frozen "
            "weights alike on all of them; only different groups of cp_size may have their own",
            "PARAMETER_MISMATCH",
        )


def check_not_distributed(group: Group, module: nn.Module, weights: Named) -> None:
    """Refuses `weights` of which each rank is meant to have its own, before any is overwritten.

    Most libraries set their marker even if their own parallelism is off. So such a marker counts
    only where the values differ. Collective.
    """
    if group.size == 1:
        return
    markers = owners.distribution_markers(module, weights)
    names = [name for name in markers if experts.is_expert(weights[name])]
    if markers and not names:
        marked = {name: weights[name] for name in markers}
        names = [difference.name for difference in differences.differences(group, marked)]
    if names:
        raise UnsupportedError(
            f"parameter {names[0]} is marked as differing between ranks ({markers[names[0]]}), but "
            "seqsync would overwrite it with that of rank 0 and average its gradient. If it "
            f"is an expert with allreduce=False, {experts.MARK_REMEDY}. In place of tensor "
            f"parallelism, {experts.SHARD_REMEDY}"
        )
