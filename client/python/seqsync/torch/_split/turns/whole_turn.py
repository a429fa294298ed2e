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
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._core import streams
from seqsync.torch._split import phases
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.outputs.caches import UnaskedCache
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.prediction.planner import TurnPlan
from seqsync.torch._split.sending.packing import broadcast, pack
from seqsync.torch._split.state.borrowed import BorrowedTensors, LateTransfers
from seqsync.torch._split.turns import threads
from seqsync.torch._split.turns.forward import ForwardPass
from seqsync.torch._split.turns.messages import BackwardMessage, ForwardMessage
from seqsync.torch._split.turns.request import Request
from seqsync.torch._split.turns.turn import Graph, ReplaceCache, Turn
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


class WholeTurn(Turn):
    """Stands for the short calls as one turn that has several owners."""

    is_split = False

    def __init__(
        self,
        state: CallState,
        model: WatchedModel,
        request: Request,
        plan: TurnPlan,
        mutes_hooks: bool,
        replace_cache: ReplaceCache | None,
    ) -> None:
        rank = request.runtime.group.rank
        self._shortest = plan.whole[-1]
        owner = rank if rank in plan.whole else self._shortest
        super().__init__(state, model, request, owner, False, replace_cache)
        self.group = _Alone()
        self._transfers = LateTransfers(request.runtime.group, self._shortest)
        self.heads = plan.heads
        self.mutes_hooks |= mutes_hooks
        self.all_take_part = model.communicates and bool(plan.sizes)
        self.is_idle = not (self.is_own or self.all_take_part)

    def _put_weights_in_place(self) -> None:
        self.request.own_weights.give_back()

    def as_at_first(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def receive_call(self) -> ForwardMessage:
        if not self.all_take_part:
            return self.request.copy_own()
        shortest = super().receive_call()
        # The ranks will run different calls, and then cannot fetch a lazy tensor together.
        BorrowedTensors(shortest.state.tensors).receive_all()
        for derivative in shortest.derivatives:
            BorrowedTensors(derivative.wanted.tensors + derivative.changes.tensors).receive_all()
        return self.request.copy_own() if self.is_own else shortest

    def receive_gradients(self, own: BackwardMessage, graph: Graph) -> BackwardMessage:
        """Returns this rank's `own` message, or one with zeros if it has no short call.

        The zeros must take the same paths as the owner's gradients, for the same collectives.
        """
        if not self.all_take_part:
            return own
        group = self.request.runtime.group
        sent = None
        if group.rank == self._shortest:
            are_used: list[Any] = [x is not None for x in own.grads]
            sent = pack(own._replace(grads=are_used), "an attribute", to_send=True)
        device = self.request.stream_device
        received = broadcast(group, self._shortest, sent, device, self._transfers.stand_in)
        BorrowedTensors(received.tensors).receive_all()
        if self.is_own:
            return own
        message: BackwardMessage = received.unpack()
        zeros = [graph.outputs.zero(i) if x else None for i, x in enumerate(message.grads)]
        return message._replace(grads=zeros)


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
    with phases.new_call(model, Phase.AGREEING) as state, request.diverting_draws():
        state.move_to(Phase.REPLAY)
        plan = plan_for_one_rank(request)
        turn = WholeTurn(state, model, request, plan, False, caches.setdefault)

        def repeat() -> None:
            with state.joined(), torch.inference_mode(is_inference):
                with torch.set_grad_enabled(request.has_gradients):
                    ForwardPass(turn).run()

        restore_streams = streams.snapshot(request.stream_device)
        try:
            threads.on_worker(request.stream_device, repeat)
        finally:
            restore_streams()
    return caches[number]
