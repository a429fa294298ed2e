"""Lends the frozen weights of a turn's owner to the other ranks, if theirs differ.

    model.load_state_dict(high_noise if timestep > boundary else low_noise, assign=True)

Wan 2.2 has two such experts. A rank parks its own weights in host memory, and receives the owner's
in their place. So the memory of its GPU does not grow.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor, nn

from seqsync.torch._core.consistency import differences, weights
from seqsync.torch._core.runtime import Runtime
from seqsync.torch._transport.parts import parts_of


def differ(runtime: Runtime, tensors: Sequence[Tensor], exactly: bool) -> bool:
    """Returns whether the ranks have different values in these weights. Collective.

    Without `exactly`, they compare a sample first, and bear differences of rounding.
    """
    named = {str(i): x for i, x in enumerate(tensors) if type(x) is nn.Parameter}
    if not runtime.group.compare(trained=_digests(named, runtime.device, exactly)):
        return False
    return exactly or bool(differences.differences(runtime.group, named))


def _digests(named: Mapping[str, Tensor], device: torch.device, in_full: bool) -> dict[str, int]:
    full = {
        name for name, x in named.items() if in_full and not differences.is_offloaded(x, device)
    }
    return differences.digests(differences.parts_by_name(named), full)


class FrozenWeights:
    """Finds the frozen weights in which the ranks differ at one call, and lends them for turns.

    Args:
        runtime: The runtime of the model.
        wait_for_threads: Lets a block swapper finish, whose memory holds another block until then.
    """

    def __init__(self, runtime: Runtime, wait_for_threads: Callable[[], None]) -> None:
        self._runtime = runtime
        self._group = runtime.group
        self._device = runtime.device
        self._wait_for_threads = wait_for_threads
        self._weights: list[Tensor] = []  # that differ
        self._versions: list[int] = []  # for each rank, the first one that has its weights
        self._parked: list[Tensor] = []
        self._borrowed: int | None = None  # the version that is in place of this rank's

    def compare(self, unused: set[int], lends_all: bool, reads_all: bool) -> None:
        """Finds the weights that differ. Collective.

        Args:
            unused: The ids of the weights that the call cannot reach.
            lends_all: Whether the trainable weights may differ too.
            reads_all: Whether to compare every element, and not only a sample.
        """
        runtime = self._runtime
        named = weights.of_module(runtime.settings.module, runtime.parameters.by_name())
        used = {k: x for k, x in named.items() if id(x) not in unused}
        frozen = {
            k: x
            for k, x in used.items()
            if isinstance(x, nn.Parameter) and (lends_all or not x.requires_grad)
        }
        if self._group.compare(frozen=_digests(frozen, self._device, reads_all)):
            self._find_differing(frozen)

    def _find_differing(self, frozen: dict[str, nn.Parameter]) -> None:
        self._settle()
        tables = self._group.objects(differences.digests(differences.parts_by_name(frozen), frozen))
        names = differences.differing_names(tables)
        self._weights = list({id(frozen[name]): frozen[name] for name in names}.values())
        versions = [[table[name] for name in names] for table in tables]
        self._versions = list(map(versions.index, versions))

    @property
    def differ(self) -> bool:
        return bool(self._weights)

    def borrow(self, owner: int) -> None:
        """Gives all ranks the weights of `owner`. Collective."""
        if not self._weights:
            return
        wanted = self._versions[owner]
        is_own = wanted == self._versions[self._group.rank]
        if is_own:
            self.give_back()
        is_missing = not is_own and self._borrowed != wanted
        if not self._group.on_any_rank(is_missing):
            return
        self._settle()
        if is_missing:
            self._parked = self._parked or [x.to("cpu", copy=True) for x in self._parts()]
            self._borrowed = wanted
        for x in self._parts():
            self._group.transport.broadcast(x, owner)

    def give_back(self) -> None:
        """Puts this rank's own weights in place, before its script goes on."""
        if self._borrowed is None:
            return
        self._settle()
        for x, own in zip(self._parts(), self._parked, strict=True):
            x.copy_(own)
        self._parked = []
        self._borrowed = None

    def _parts(self) -> list[Tensor]:
        """Returns the tensors that hold the elements of the differing weights.

        `data` is wherever a block swapper has put it, and a write to it voids no graph.
        """
        return [part.data for x in self._weights for part in parts_of(x)]

    def _settle(self) -> None:
        self._wait_for_threads()
        if self._device.type == "cuda":
            torch.cuda.synchronize(self._device)
