"""Runs the short calls of a group at once, each on its owner, after the turns of the long ones.

    rank 0:  | forward A | backward A |           |            |
    rank 1:  | forward A | backward A | forward B | backward B |
    rank 2:  | forward A | backward A | forward C | backward C |

They are one more pass of the relay, so no rank holds their activations beside those of a turn.
Under FSDP2 and ZeRO, all ranks must make each pass. Rank 0 then computes the shortest call too,
with gradients of zero.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._core import streams
from seqsync.torch._models.sending.packing import Packed, StandIn, broadcast, pack
from seqsync.torch._split import phases
from seqsync.torch._split.backward.gradients import Grads
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.outputs.backward_writes import Writes
from seqsync.torch._split.outputs.caches import UnaskedCache
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.prediction import head
from seqsync.torch._split.prediction.planner import TurnPlan
from seqsync.torch._split.state.borrowed import BorrowedTensors, LateTransfers
from seqsync.torch._split.turns import other_draws, threads
from seqsync.torch._split.turns.passes import ForwardResult, Graph, Passes, Script
from seqsync.torch._split.turns.request import Request
from seqsync.torch._transport.group import Group


class _Alone(Group):
    """Makes this rank a group of its own, with the collectives that a pass needs."""

    rank = 0
    size = 1

    def __init__(self) -> None:
        self.output_hook = None

    def numbers(self, *values: int) -> list[list[int]]:
        return [list(values)]

    def objects(self, value: Any) -> list[Any]:
        return [value]

    def mean(self, x: Tensor) -> Tensor:
        return x


class WholePasses(Passes):
    """Runs the short calls as one turn that has several owners. All methods are collective."""

    is_split = False

    def __init__(
        self, state: CallState, model: WatchedModel, request: Request, plan: TurnPlan
    ) -> None:
        rank = request.runtime.group.rank
        self._shortest = plan.whole[-1]
        owner = rank if rank in plan.whole else self._shortest
        super().__init__(state, model, request, owner, sums_on_owner=False)
        self._group = _Alone()
        self._heads = plan.heads
        self._all_take_part = model.communicates and bool(plan.sizes)

    @property
    def _is_idle(self) -> bool:
        return not (self.is_own or self._all_take_part)

    def forward(
        self, surroundings: Callable[[Callable[[], Any]], Any] | None = None
    ) -> ForwardResult | None:
        return None if self._is_idle else super().forward(surroundings)

    def backward(
        self, grads: Grads, only: list[int] | None, random_states: list[Any], is_last: bool
    ) -> tuple[Grads, list[Any], Writes]:
        if self._is_idle:
            return [], random_states, {}
        # DDP averages afterwards, since an idle rank may first need the others for another model.
        return super().backward(grads, only, random_states, is_last and self._all_take_part)

    def _put_weights_in_place(self) -> None:
        self._request.frozen.give_back()

    def _as_at_first(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def _receive(self) -> list[Packed]:
        receive = functools.partial(self._request.receive, self._shortest)
        shortest = self._from_shortest(receive) if self._all_take_part else []
        return self._request.copy_own() if self.is_own else shortest

    def _from_shortest(self, receive: Callable[[StandIn], list[Packed]]) -> list[Packed]:
        """Gets its lazy tensors at once, since the ranks will then run different calls."""
        transfers = LateTransfers(self._runtime.group, self._shortest)
        transfers.are_possible = True
        parts = receive(transfers.stand_in)
        BorrowedTensors([x for part in parts for x in part.tensors]).receive_all()
        return parts

    def _call(self, inputs: dict[str, Any], arguments: Packed) -> object:
        with head.deferring(self._heads):
            return self._request.method(inputs)

    def _divider(self, leaves: list[Tensor], later: set[int]) -> Callable[[Tensor, Tensor], Tensor]:
        """Returns a function that also zeroes the gradients of a rank that has no short call.

        A backward method may add a gradient of its own, as for the auxiliary loss of experts.
        """
        if self.is_own:
            return super()._divider(leaves, later)
        return lambda _, grad: torch.zeros_like(grad)

    def _share(self, grads: Grads, graph: Graph, script: Script) -> tuple[Grads, Script]:
        """Returns this rank's own `grads`, or zeros if it has no short call.

        The zeros must take the same paths as the owner's gradients, for the same collectives.
        """
        if not self._all_take_part:
            return grads, script
        group = self._runtime.group
        sent = None
        if group.rank == self._shortest:
            sent = pack(([x is not None for x in grads], script), "an attribute", to_send=True)
        device = self._request.stream_device
        [received] = self._from_shortest(
            lambda x: [broadcast(group, self._shortest, sent, device, x)]
        )
        if self.is_own:
            return grads, script
        are_used, shared = received.unpack()
        return [graph.outputs.zero(i) if x else None for i, x in enumerate(are_used)], shared


def plan_for_one_rank(request: Request) -> TurnPlan:
    """Returns the plan with which this rank repeats its call without the others."""
    return TurnPlan(owners=(), whole=[request.runtime.group.rank], heads=(), sizes=())


def late_cache(model: WatchedModel, request: Request, number: int, _: object) -> UnaskedCache:
    """Returns a stand-in that computes the KV cache `number` of a call if the script uses it."""
    is_inference = torch.is_inference_mode_enabled()
    return UnaskedCache(functools.partial(_compute_cache, model, request, is_inference, number))


def _compute_cache(
    model: WatchedModel, request: Request, is_inference: bool, number: int
) -> object:
    model.warn_of_whole("the script uses a KV cache, so its call is repeated; pass use_cache=True")
    caches: dict[int, object] = {}
    with phases.new_call(model, Phase.AGREEING) as state, other_draws.diverted():
        state.move_to(Phase.REPLAY)
        passes = WholePasses(state, model, request, plan_for_one_rank(request))
        passes.replace_cache = caches.setdefault

        def repeat() -> None:
            with state.joined(), torch.inference_mode(is_inference):
                with torch.set_grad_enabled(request.has_gradients):
                    passes.forward()

        restore_streams = streams.snapshot(request.stream_device)
        try:
            threads.on_worker(request.stream_device, repeat)
        finally:
            restore_streams()
    return caches[number]
