"""Knows the weights that a model's turns train, and what the script does with their gradients."""

from __future__ import annotations

import itertools
from typing import NamedTuple
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from seqsync._messages import format_size
from seqsync.torch._core.averaging import owners
from seqsync.torch._internals import compat, fsdp1, tree
from seqsync.torch._split.backward import weight_hooks
from seqsync.torch._split.backward.local_gradients import LocalGradients
from seqsync.torch._split.model.wrapped import WrappedModel
from seqsync.torch._split.state.weight_access import gradients_of


class KeptGradients(NamedTuple):
    """Describes gradients that the plain run does not have while its activations peak."""

    nbytes: int
    text: str  # with the cause and a remedy


class TrainedWeights:
    """Finds the weights anew each time, since FSDP and the script may replace them."""

    def __init__(self, model: WrappedModel) -> None:
        self._model = model
        self.hooked: list[weight_hooks.HookedWeight] = []  # as of the latest call
        self.local_gradients = LocalGradients(self.leaves, model.run.report)
        self.kept_gradients: KeptGradients | None = None  # since the latest first turn
        # Those that its turns have trained, by id
        self._other_weights: WeakValueDictionary[int, Tensor] = WeakValueDictionary()

    def add(self, leaf: Tensor) -> None:
        """Notes a tensor that a turn trains, and that may lie outside the model."""
        if id(leaf) not in self._other_weights and not fsdp1.is_managed(leaf):
            self._other_weights[id(leaf)] = leaf

    def leaves(self) -> list[Tensor]:
        """Returns the tensors in which its gradients accumulate, such as a LoRA's beside it."""
        sharded = list(compat.fsdp_parameters(self._model.module))
        gathered = {key for entry in sharded for key in entry.ids}
        found = *tree.parameters(self._model.module), *self._other_weights.values()
        others = {id(p): p for p in found if id(p) not in gathered and p.is_leaf}
        unsharded = itertools.filterfalse(fsdp1.is_managed, others.values())
        return [*(entry.sharded for entry in sharded), *self._model.reducer.shards(), *unsharded]

    def ids(self) -> set[int]:
        """Returns the ids of the `leaves`, and of the copies that FSDP gathers of them."""
        gathered = {
            key for entry in compat.fsdp_parameters(self._model.module) for key in entry.ids
        }
        return gathered.union(map(id, (*self.leaves(), *self._model.reducer.gathered())))

    def missing_gradients(self, device: torch.device) -> int:
        """Returns the bytes of the gradients that the next backward pass may create on `device`."""
        leaves = [p for p in self.leaves() if p.requires_grad and p.device == device]
        missing = [p for p, grad in zip(leaves, gradients_of(leaves), strict=True) if grad is None]
        missing = [p for p in missing if not owners.is_partitioned(p)]  # ZeRO-3 keeps its buffers
        plain = [p if type(p) is nn.Parameter else local_tensor(p) for p in missing]
        return sum([x.nbytes for x in plain])

    def find_hooks(self) -> None:
        """Notes the weights that have hooks of the script. ZeRO takes their gradients away."""
        if self._model.reducer.communicates:
            self.hooked = []
        elif self._model.gathers:
            shards = (entry.sharded for entry in compat.fsdp_parameters(self._model.module))
            self.hooked = weight_hooks.find(shards, with_nodes=False)
        else:
            self.hooked = weight_hooks.find(self.leaves(), with_nodes=True)

    def why_no_buckets(self) -> str | None:
        """Returns a cause and a remedy if later turns run beside the gradients of the first."""
        reducer = self._model.reducer
        if self.hooked and not self._model.communicates:
            return "a hook on a weight needs each rank's own gradients; remove that hook"
        if hook := reducer.unknown_hook():
            return f"the communication hook {hook} needs each rank's own gradients; remove it"
        return reducer.why_no_buckets()

    def gradients_to_keep(self, device: torch.device) -> KeptGradients | None:
        """Precedes the first of several backward passes. Returns what stays beside the others."""
        if not (cause := self.why_no_buckets()):
            return None
        nbytes = int(self._model.reducer.kept_share * self.missing_gradients(device))
        text = f"Later turns run beside {format_size(nbytes)} of gradients, since {cause}"
        return KeptGradients(nbytes, text)

    def needs_own_gradients(self) -> bool:
        """Returns whether the script may use the next call's gradients before their average."""
        self.find_hooks()
        if self.hooked and not self._model.communicates:
            self.local_gradients.report_cost("a hook on a weight")
            return True
        if hook := self._model.reducer.unknown_hook():
            self.local_gradients.report_cost(f"the communication hook {hook}")
            return True
        is_averaged = self._model.communicates or self._model.reducer.will_average()
        may_be_used = self.local_gradients.must_be_own or self._model.reducer.is_in_join
        return may_be_used and not is_averaged


@torch.no_grad()
def local_tensor(x: Tensor) -> Tensor:
    """Returns the plain tensor behind a weight of ZeRO-3, of FSDP2, or of another subclass."""
    x = getattr(x, "ds_tensor", x)
    if hasattr(x, "to_local"):
        x = x.to_local()
    with compat.without_subclasses():
        return x.detach()
