"""Follows the weights of a module from one call to the next.

A script may change them between two calls, on all ranks or on some:

    model.adapter = nn.Linear(64, 64)               # new: all ranks get the values of rank 0
    model.load_state_dict(expert, assign=True)      # frozen: each rank keeps what it has loaded

Ranks that compute a call together need the same frozen weights, so they compare them before each
call. A write through `.data` leaves no trace in a parameter, and so they always hash them.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

import torch
from torch import Tensor, nn

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core.averaging import experts, owners
from seqsync.torch._core.consistency import differences, replicas
from seqsync.torch._internals import compat, tree
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.parts import is_wrapper

Named = Mapping[str, Tensor]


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
        self.log_names: dict[int, str] = {}  # see the function of that name
        self.operands: Container[int] = ()  # the ids of those in the latest log of operands
        self._hashed: set[str] = set()  # the names of the frozen ones that the ranks have read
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

    def to_sample(self, weights: Named, device: torch.device) -> list[str]:
        """See Note [Offloaded weights] in differences.py."""
        offloaded = differences.offloaded(weights, device)
        return [name for name in offloaded if id(weights[name]) in self.operands]

    def forget_comparisons(self) -> None:
        """For a group with other members."""
        self._accepted = []

    def compare(
        self,
        group: Group,
        module: nn.Module,
        weights: Named,
        device: torch.device,
        others: Mapping[str, object],
        are_equal: bool,
    ) -> set[str]:
        """Raises on all ranks of `group` unless they can compute a call on `device` together.

        They must have the same new, trainable and frozen weights. With `are_equal`, the caller has
        compared their values. The same message compares `others`, and the result names those of
        them that differ. Collective.
        """
        if group.size == 1:
            return set()
        weights = _under_first_names(weights)
        new = self.new(weights)
        trainable = [name for name, x in weights.items() if x.requires_grad]
        frozen = {name: x for name, x in weights.items() if not (x.requires_grad or name in new)}
        frozen = {} if are_equal else frozen
        sampled = self.to_sample(frozen, device)
        digest = differences.digest(frozen, device, set(sampled))

        own = list(new), trainable, list(frozen), sampled, digest
        differing = group.compare(weights=own, **others)
        checksums = differing.pop("weights", None)
        if not checksums:
            self._hashed = frozen.keys() - sampled
            self._accepted = []
        elif checksums != self._accepted:
            replicas.check_trainable(group, weights)
            _check_equally_new(group, new)
            self._hashed = _check_frozen(group, frozen, device, sampled)
            self._accepted = checksums
        self.log_names = {} if are_equal else log_names(module, frozen, self._hashed)
        return set(differing)


def log_names(module: nn.Module, compared: Named, hashed: Container[str]) -> dict[int, str]:
    """Returns, by id, the name that stands for a weight in the log of operands.

    Of the `compared` weights, only the `hashed` ones get a name. The log hashes any other itself.
    """
    names = {id(p): name for name, p in tree.named_parameters(module).items()}
    for position, entry in enumerate(compat.fsdp_parameters(module)):
        names |= dict.fromkeys(entry.ids, f"number {position} of FSDP2")
    for x in compared.values():
        names.pop(id(x), None)
    return names | {id(compared[x]): x for x in sorted(compared) if x in hashed}


def _under_first_names(weights: Named) -> Named:
    """One rank may have a second name for a weight, as in a decoder that it has built alone."""
    names: dict[int, str] = {}
    return {name: x for name, x in weights.items() if names.setdefault(id(x), name) == name}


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


def _check_frozen(
    group: Group, frozen: Named, device: torch.device, sampled: list[str]
) -> set[str]:
    """Bears differences of rounding. Returns the names of the weights that it has read."""
    comparison = differences.compare(group, frozen, device, sampled)
    suspects = {name: frozen[name] for name in comparison.differing}
    if found := differences.lasting(
        group, lambda: differences.differences(group, suspects, device)
    ):
        raise Error(
            f"{found[0].text}; these ranks may compute a call together, so load or swap frozen "
            "weights alike on all of them; only different groups of cp_size may have their own",
            "PARAMETER_MISMATCH",
        )
    return comparison.hashed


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
        found = differences.differences(group, marked, torch.device("cpu"))
        names = [difference.name for difference in found]
    if names:
        raise UnsupportedError(
            f"parameter {names[0]} is marked as differing between ranks ({markers[names[0]]}), but "
            "seqsync would overwrite it with that of rank 0 and average its gradient. If it "
            f"is an expert with allreduce=False, {experts.MARK_REMEDY}. In place of tensor "
            f"parallelism, {experts.SHARD_REMEDY}"
        )
