"""Lends the weights of a turn's owner to the other ranks, if theirs differ.

    model.load_state_dict(high_noise if timestep > boundary else low_noise, assign=True)

Wan 2.2 has two such experts. A rank parks its own weights in host memory, and receives the owner's
in their place. So the memory of its GPU does not grow.

Trainable weights differ more rarely, as after stochastic rounding or in sharpness-aware training.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._core.consistency import differences, weights
from seqsync.torch._core.runtime import Runtime
from seqsync.torch._internals import compat
from seqsync.torch._split.state.paths import shown
from seqsync.torch._transport.parts import parts_of


class OwnWeights:
    """Finds the weights in which the ranks differ at one call, and lends them for turns.

    Args:
        runtime: The runtime of the model.
        device: The one on which the model computes.
        wait_for_threads: Lets a block swapper finish, whose memory holds another block until then.
    """

    def __init__(
        self, runtime: Runtime, device: torch.device, wait_for_threads: Callable[[], None]
    ) -> None:
        self._runtime = runtime
        self._group = runtime.group
        self._device = device
        self._wait_for_threads = wait_for_threads
        self.log_names: dict[int, str] = {}  # see the function of that name
        # These two are equal on all ranks.
        self.trained: str | None = None  # names a trainable weight that differs
        self.obstacle: str | None = None  # says why a weight cannot be lent
        self._weights: dict[str, Tensor] = {}  # that differ
        self._versions: list[int] = []  # for each rank, the first one that has its weights
        self._parked: list[Tensor] = []
        self._borrowed: int | None = None  # the version that is in place of this rank's
        self._writes: dict[str, int] = {}  # to the trainable weights, as they were parked

    def start_comparison(
        self, unused: Container[int], outside: Mapping[str, Tensor]
    ) -> Callable[[], None]:
        """Starts the hash. The result finds the weights that differ, and is collective.

        Args:
            unused: The ids of the model's weights that the call cannot reach.
            outside: The weights beside the model that it may use, by path.
        """
        module, device = self._runtime.settings.module, self._device
        named = weights.of_module(module, self._runtime.parameters.by_name())
        used = {name: x for name, x in named.items() if id(x) not in unused} | dict(outside)
        sampled = self._runtime.weights.to_sample(used, device)
        started = differences.start_digest(used, device, set(sampled))

        def finish() -> None:
            found = differences.compare(self._group, used, device, sampled, started, self._settle)
            self.log_names = weights.log_names(module, named | used, found.hashed)
            if found.differing:
                self._plan_lending({name: used[name] for name in found.differing}, outside)

        return finish

    def _plan_lending(self, differing: dict[str, Tensor], outside: Container[str]) -> None:
        layouts = {k: [(y.shape, y.dtype) for y in parts_of(x)] for k, x in differing.items()}
        trainable = [name for name, x in differing.items() if x.requires_grad]
        own = layouts, trainable, differences.digest(differing, self._device)
        all_layouts, all_trainable, digests = zip(*self._group.objects(own), strict=True)
        trained = sorted(set().union(*all_trainable))
        self.trained = next(iter(trained), None)
        # The ranks could have chosen different modules there, whose gradients must not be added.
        of_others = [name for name in trained if name in outside]
        if names := differences.differing_names(all_layouts) + of_others:
            self.obstacle = f"the ranks have different weights in {shown(names[0])}"
            return
        self._weights = differing
        self._versions = list(map(digests.index, digests))

    def check_unchanged(self, changed: Callable[[], Iterable[Tensor]], call_line: str) -> None:
        """Raises if a weight is both lent and among those that the script has `changed`.

        A repeated forward pass would need a third set of its values.
        """
        ids = set(map(id, changed())) if self._weights else ()
        for name in (name for name, x in self._weights.items() if id(x) in ids):
            raise UnsupportedError(
                f"the script has changed the weight {shown(name)} after the call at {call_line}, "
                "and it differs between the ranks; change it before the call or after backward()"
            )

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
        self._writes = self._count_writes()

    def give_back(self) -> None:
        """Puts this rank's own weights in place, before its script goes on."""
        if self._borrowed is None:
            return
        self._settle()
        written = [
            name for name, n in self._count_writes().items() if n != self._writes.get(name, n)
        ]
        for x, own in zip(self._parts(), self._parked, strict=True):
            x.copy_(own)
        self._parked = []
        self._borrowed = None
        if written:
            raise UnsupportedError(
                f"a turn has updated the weight {shown(written[0])}, which differs between the "
                "ranks; keep it equal on all ranks, or update it after backward()"
            )

    def _count_writes(self) -> dict[str, int]:
        return compat.write_counts({k: x for k, x in self._weights.items() if x.requires_grad})

    def _parts(self) -> list[Tensor]:
        """Returns the tensors that hold the elements of the differing weights.

        `data` is wherever a block swapper has put it, and a write to it voids no graph.
        """
        distinct = {id(x): x for x in self._weights.values()}
        return [part.data for x in distinct.values() for part in parts_of(x)]

    def _settle(self) -> None:
        self._wait_for_threads()
        if self._device.type == "cuda":
            torch.cuda.synchronize(self._device)
