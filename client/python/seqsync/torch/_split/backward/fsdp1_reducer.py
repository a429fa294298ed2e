"""Says which calls inside FSDP1 may take turns. See Note [FSDP1] in fsdp1_turns.py."""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from seqsync import _patches
from seqsync.torch._internals import compat, fsdp1, fsdp1_state, private_names
from seqsync.torch._internals.fsdp1 import Unit
from seqsync.torch._models import adapter
from seqsync.torch._split import phases
from seqsync.torch._split.backward import weight_hooks
from seqsync.torch._split.backward.fsdp1_turns import Fsdp1Call, without_graph_of_script
from seqsync.torch._split.backward.reducers import Reducer
from seqsync.torch._split.waiting import holding

_summoned: list[Unit] = []  # by `summon_full_params`, or for a state dict


class Fsdp1Reducer(Reducer):
    """Has the inner units reduce in each turn, and the `root` once."""

    splits_layers = False  # each pass suspends all units

    def __init__(self, root: Unit) -> None:
        self._root = weakref.ref(root)
        self._hooks = contextlib.ExitStack()
        if private_names.FSDP1.missing is None:
            fsdp1.leave_notes(root)
            _install()

    def _units(self) -> list[Unit]:
        root = self._root()
        return [] if root is None else fsdp1.units_in(root)

    def why_never(self) -> str | None:
        if name := private_names.FSDP1.missing:
            return f"PyTorch {torch.__version__} lacks a name that turns in FSDP1 need ({name})"
        for unit in self._units():
            if unit.cpu_offload.offload_params:
                return "FSDP1 has cpu_offload, which keeps only the gradients of the last pass"
            ranks, world_size = fsdp1.ranks_of(unit), torch.distributed.get_world_size()
            if ranks != world_size:
                return f"FSDP1 averages over {ranks} of {world_size} ranks"
            if any(isinstance(module, nn.RNNBase) for module, _ in fsdp1.places_of(unit)):
                return "its recurrent layer keeps a list of weights that FSDP1 frees"
        return self._why_not_averaged()

    def _why_not_averaged(self) -> str | None:
        root = self._root()
        for name, p in root.named_parameters() if root else ():
            if p.requires_grad and not fsdp1.is_managed(p):
                return f"it trains a weight that FSDP1 does not average: {fsdp1.plain_name(name)}"
        return None

    def why_not_here(self) -> str | None:
        units = self._units()
        if any(unit in _summoned for unit in units):
            return "it is called inside FSDP1's summon_full_params"
        if not (units and fsdp1_state.is_running(units[0])):
            return "the call does not go through the outermost wrapper of FSDP1"
        if any(map(fsdp1_state.is_running, units[1:])):
            return "the call comes from a module that is in an inner wrapper of FSDP1"
        return None

    def obstacle(self, has_tiles: bool) -> str | None:
        units = self._units()
        if has_tiles and not all(map(fsdp1.uses_original_parameters, units)):
            return "tiles need use_orig_params=True in FSDP1"
        for unit in units if torch.is_grad_enabled() else ():
            if hook := fsdp1.unknown_hook_of(unit):
                name = getattr(hook, "__qualname__", type(hook).__name__)
                return f"FSDP1 would run the communication hook {name} in each turn"
            if fsdp1.steps_in_backward(unit):
                return "FSDP1 would step the optimizer in the backward pass of each turn"
            # FSDP1 never runs the hooks of original parameters.
            if weight_hooks.find([fsdp1.flat_of(unit)], with_nodes=False):
                return "a hook on a flat parameter of FSDP1 would run in each turn"
        return None

    def begin_call(self) -> None:
        root = self._root()
        if root is not None and not fsdp1.is_accepted(root):
            fsdp1.set_accepted(root, True)

    def fsdp1_call(self) -> Fsdp1Call:
        return Fsdp1Call(self._root())

    def shards(self) -> list[Tensor]:
        return [p for unit in self._units()[1:] for p in fsdp1.shards_of(unit)]

    def gathered(self) -> list[Tensor]:
        return [x for x in map(fsdp1.flat_of, self._units()[1:]) if x is not None]

    def begin(self, outside: dict[Node, Tensor]) -> None:
        self._hooks.close()
        units = self._units()[1:]
        if any(map(fsdp1_state.may_be_prefetched, units)):  # which no turn can interrupt
            holding.release("the backward pass of an unsplit call")
        idle = {id(fsdp1.flat_of(x)): x for x in units if not fsdp1_state.awaits_backward(x)}
        for node, leaf in outside.items():
            if id(leaf) in idle:
                hook = functools.partial(self._reduce_outside, weakref.ref(idle[id(leaf)]))
                self._hooks.enter_context(node.register_prehook(hook))

    def _reduce_outside(
        self, reference: weakref.ref[Unit], grads: tuple[Tensor | None]
    ) -> tuple[Tensor | None]:
        """Reduces the gradient of the views that the script has used after a turn.

        With SHARD_GRAD_OP and NO_SHARD, they stay valid until the backward pass.
        """
        unit = reference()
        (grad,) = grads
        if phases.is_busy() or grad is None or fsdp1_state.awaits_backward(unit):
            return grads
        if not fsdp1_state.is_whole_gradient(unit, grad):
            return grads
        root, *units = self._units()
        with without_graph_of_script(root, units):
            fsdp1_state.begin_pass(root, [unit], is_forward=False)
            fsdp1_state.add_gradient(unit, grad)
            fsdp1_state.suspend(root, units)
        return (None,)


@functools.cache
def _install() -> None:
    """Has a rank let the others go before a unit gathers. Inside that, no turn could run."""
    _patches.fsdp1_forward(_before_forward, compat.outside_graphs)
    _patches.fsdp1_summons.wrap(_summoning)
    adapter.before_parallelize.add(functools.partial(fsdp1.set_accepted, is_accepted=False))


def _before_forward() -> None:
    holding.release("another call", phases.CallState.is_on_script_thread)


@contextlib.contextmanager
def _summoning(
    original: Callable[..., Any], module: nn.Module, *args: Any, **kwargs: Any
) -> Iterator[None]:
    holding.release("a gather of FSDP1's weights")
    _summoned.append(module)
    try:
        with original(module, *args, **kwargs):
            yield
    finally:
        _summoned.remove(module)
