"""Prepares a turn of the script. The script and its helpers run the same functions here."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync import _session
from seqsync._launching import rendezvous
from seqsync._launching.local_store import LocalStore
from seqsync._patching import patched
from seqsync.torch._core import streams
from seqsync.torch._internals import compat
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._split import phases
from seqsync.torch._split.backward.gradients import Grads
from seqsync.torch._split.calls.beginning import Beginning, ScriptCall
from seqsync.torch._split.helpers import copies
from seqsync.torch._split.model import failures
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.phases import CallState, OfferTerms, Phase
from seqsync.torch._split.prediction.planner import TurnPlan
from seqsync.torch._split.sending.packing import Packed
from seqsync.torch._split.state.reach import Reach
from seqsync.torch._split.turns import request
from seqsync.torch._split.turns.call import CallInTurns
from seqsync.torch._split.turns.passes import Passes

_TERMS = OfferTerms(is_in_trainer=False, is_common=True, is_checkpointed=False, on_backward=None)


class StaleCopyError(Exception):
    """Says that the helpers need a new copy. All ranks raise it, before the turn."""


class OwnFailures(failures.Failures):
    """Recovers without the other ranks, which may be dead."""

    def recover(self, error: BaseException) -> bool:
        return False

    def confirm(self) -> None:
        """Waits for the GPU too. If a helper dies, its collectives end there with wrong values."""
        device = streams.device_of(self._model.runtime.device)
        if device.type == "cuda":
            torch.cuda.current_stream(device).synchronize()
        super().confirm()


def become_rank(rank: int, size: int, store: LocalStore) -> None:
    """Makes this process a rank, without a variable or a process group that the script can see."""
    rendezvous.store_of_helpers = store
    _session.set_ranks(rank, size)


def open_job(model: WatchedModel, storages: Sequence[Tensor]) -> None:
    """Starts the job of a new copy, and sends its values. Collective."""
    with torch.inference_mode(False), phases.new_call(model, Phase.AGREEING):
        model.begin_call()
        model.short_calls.planner(streams.device_of(model.runtime.device))  # It may be offloaded.
        copies.send(model.runtime.group, storages)
        model.failures.confirm()


def close_job(model: WatchedModel) -> None:
    if model.adapter:
        model.runtime.jobs.current.session.close()


@contextlib.contextmanager
def with_threads(count: int) -> Iterator[None]:
    """Has PyTorch use so many threads on the CPU, for the duration of the block."""
    present = torch.get_num_threads()
    if count == present:
        yield
        return
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(present)


class _Report(NamedTuple):
    """Holds what a rank tells the others before a turn. Only the script fills in all fields."""

    outline: int
    accepted: tuple[int, ...] | None = None
    trainable: bytes = b""  # a flag for each weight
    written: Sequence[str] = ()  # see `copies.refresh`
    nbytes: int = 0  # of the arguments


class KnownCopy:
    """Holds what a rank knows of the helpers' present copy of a model."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.has_served = False
        # The ranks' outlines, where they have differed although the copy was new, by the module
        self._accepted: dict[str, tuple[int, ...]] = {}
        # The writes to each offloaded weight, by id. A weak reference would stop `swap_tensors`.
        self._stamps: dict[int, int] = {}

    def written(self, weights: dict[str, Tensor]) -> list[str]:
        """Returns the weights in host memory that have been written since the last call."""
        stamps = {name: compat.write_count(x) for name, x in weights.items() if x.is_cpu}
        names = [k for k, n in stamps.items() if self._stamps.get(id(weights[k]), n) != n]
        self._stamps |= {id(weights[name]): count for name, count in stamps.items()}
        return names

    def accepted(self, name: str) -> tuple[int, ...] | None:
        """Returns None if any outlines are accepted, since the copy is new."""
        return self._accepted.get(name, ()) if self.has_served else None

    def accept(self, name: str, outlines: tuple[int, ...]) -> None:
        self._accepted[name] = outlines


class HelpedCall(CallInTurns):
    """Stands for a call of the script with one turn, on any rank."""

    def __init__(self, passes: Passes, reach: Reach) -> None:
        super().__init__(passes)
        self._reach = reach
        self.swapped = copies.SwappedWeights(reach)
        # The ranks pair their gradients by position, and the script may change its model later.
        self._leaves = self.model.weights.leaves() if passes.request.has_gradients else []

    def backward(self, grads: Grads) -> Grads:
        if self.wish and self.wish.weights:
            named = set(map(id, self.wish.weights.values()))
            weights = {i: p for i, p in enumerate(self._leaves) if id(p) in named}
            self.wish = self.wish._replace(weights=weights)
        with patched(self.model.weights, "of_call", self._leaves):
            return super().backward(grads)

    def serve_backward(self) -> None:
        with patched(self.model.weights, "of_call", self._leaves):
            super().serve_backward()

    def _begin_backward(self) -> None:
        """Gives the helpers the script's weights again, since a later call may have had others."""
        runtime = self.model.runtime
        copies.settle(self._reach)
        weights = copies.weights_of(self._reach)
        copies.refresh(runtime.group, weights, streams.device_of(runtime.device), ())


def prepare(
    state: CallState,
    model: WatchedModel,
    call: ScriptCall,
    inputs: Inputs,
    arguments: Packed,
    copy: KnownCopy,
    number: int,
) -> tuple[Passes, Reach]:
    """Brings the helpers' copy up to date, and saves the call with this `number`. Collective."""
    state.offer = _TERMS
    state.move_to(Phase.AGREEING)
    model.begin_call()
    runtime = model.runtime
    group = runtime.group
    runtime.serve_reads()

    # The ranks find out whether the copy still has the model's code and shapes.
    reach = Reach(call.module, request.kept_on_rank(arguments), is_for_helpers=True)
    copies.settle(reach)
    weights = copies.weights_of(reach)
    name = model.name_of(call.module)
    own = _Report(copies.outline(reach, weights, model.weights.leaves()))
    if group.rank == 0:
        trainable = bytes(x.requires_grad for x in reach.weights.values())
        nbytes = sum(x.nbytes for x in arguments.tensors)
        own = _Report(own.outline, copy.accepted(name), trainable, copy.written(weights), nbytes)
    reports: list[_Report] = group.objects(own)
    script = reports[0]
    outlines = tuple(x.outline for x in reports)
    if len(set(outlines)) > 1:
        if script.accepted not in (None, outlines):
            raise StaleCopyError
        copy.accept(name, outlines)

    # The helpers get the script's weights.
    for p, is_trainable in zip(reach.weights.values(), script.trainable, strict=True):
        if p.requires_grad != is_trainable:
            p.requires_grad_(bool(is_trainable))
    copies.refresh(group, weights, streams.device_of(runtime.device), script.written)
    runtime.keep_new_weights()

    if torch.is_grad_enabled():
        model.weights.find_hooks()
    plan = TurnPlan([0], [], (), [(0, script.nbytes)] * group.size)
    saved = Beginning(state, model, call).save_for_helpers(inputs, arguments, plan, reach)
    state.move_to(Phase.REPLAY)
    return Passes(state, model, saved, plan, number, sums_on_owner=True), reach
