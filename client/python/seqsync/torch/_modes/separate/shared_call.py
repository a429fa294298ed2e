"""Computes the call of one rank, its owner, split over a subgroup of ranks.

    forward     the owner broadcasts its arguments and its random state, and keeps the outputs
    backward    it broadcasts the gradients of the outputs, and gets those of the arguments

In between, this is an ordinary split call. Each rank is left with a part of the gradient of each
parameter. The parts add up to the owner's gradient, so the mean over all ranks is that of DDP.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from seqsync._patching import patched
from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat
from seqsync.torch._models.adapter import family_of
from seqsync.torch._models.adapter_state import AdapterState
from seqsync.torch._models.arguments import by_name
from seqsync.torch._models.call import cost, split_call
from seqsync.torch._models.call.agreement import CommonBatch
from seqsync.torch._models.family import Family, Hints
from seqsync.torch._models.sending import own_logits
from seqsync.torch._models.sending.packing import Packed, ValueWatch, broadcast, pack
from seqsync.torch._models.wrap import Args, Kwargs, Wrapping
from seqsync.torch._modes.separate import graph, obstacles
from seqsync.torch._modes.separate.graph import Chain, Grads
from seqsync.torch._modes.separate.state import LentState
from seqsync.torch._modes.separate.subgroups import Subgroup, Subgroups
from seqsync.torch._sharded.call import OUTPUT, running
from seqsync.torch._sharded.logits.formula import Formula
from seqsync.torch._sharded.tensor import full_tensor


class SharedModel(NamedTuple):
    """Describes the model whose calls the ranks share, to which a call reports its findings."""

    adapter: AdapterState
    subgroups: Subgroups
    costs: cost.CostModel
    keep_whole: Callable[[str, nn.Module, str], None]  # takes a module's path, itself, an obstacle


class _Members:
    """Holds the ranks that compute one call, and sends them the values of its owner."""

    def __init__(self, subgroup: Subgroup, owner: int) -> None:
        self.group = subgroup.group
        self.owner = owner - subgroup.ranks.start
        self.is_owner = self.group.rank == self.owner
        self.device = subgroup.context.runtime.device
        subgroup.call_count += 1
        self.call_number = subgroup.call_count

    def broadcast(self, packed: Packed) -> Packed:
        """Returns a copy of the owner's `packed`. Collective."""
        return broadcast(self.group, self.owner, packed if self.is_owner else None, self.device)


def run(
    model: SharedModel,
    module: nn.Module,
    path: str,
    subgroup: Subgroup,
    owner: int,
    arguments: Packed,
    chain: Chain,
) -> Wrapping:
    """Returns the result on the owner, and None elsewhere. `arguments` are this rank's own."""
    adapter = model.adapter
    subgroup.context.runtime.prepare()
    members = _Members(subgroup, owner)
    state = LentState(adapter.context.module, members.group, members.owner, members.device)
    received = members.broadcast(arguments)
    inputs = chain.link(
        arguments.tensors if members.is_owner else [],
        received.tensors,
        _InputGradients(model.subgroups, members, received.tensors),
    )
    first_number = compat.next_node_number()
    # A split call marks the autograd node of each input, so each gets its own.
    inputs = [x.clone() if x.requires_grad else x for x in inputs]
    args, kwargs = received.unpack(inputs)
    snapshot = ValueWatch((args, kwargs), "an argument")

    family = _WithWholeResults(state)
    hints = Hints(is_submodule=module not in adapter.roots)
    batch = CommonBatch(by_name(module.forward, args, kwargs), hints)
    name = type(module).__name__
    keep_whole = functools.partial(model.keep_whole, path, module)
    with (
        patched(adapter, "context", subgroup.context),
        patched(adapter, "reads", subgroup.reads),
        _random_state_of_owner(members),
        _own_autocast_cache(),
        obstacles.in_split_call(name, state.unsent, keep_whole),
    ):
        outputs = yield from split_call.run(adapter, family, module, batch, len(args))
    obstacles.check_checkpoints(name, outputs, first_number, keep_whole)
    # All members learn from the call. Otherwise, some would go on with a rough first estimate.
    assert adapter.latest
    model.costs.add_split(cost.Inputs.of(path, tensors_of(batch.inputs)), adapter.latest)
    if snapshot.has_changed():
        raise UnsupportedError(
            f"{name} has changed an argument in place, which a split call with "
            'per_rank_batches="separate" cannot pass back; change a copy, and return it'
        )

    backward = _OutputGradients(model.subgroups, members, module, state, first_number)
    outputs = chain.link(outputs, outputs, backward)
    result = None
    if members.is_owner:
        result, changes = family.unpack(outputs)
        state.keep(changes)
    state.end_forward()
    return result


@contextlib.contextmanager
def _random_state_of_owner(members: _Members) -> Iterator[None]:
    own = streams.get_states(members.device)
    received = members.broadcast(pack(own, "the random state", to_send=True))
    streams.set_states(members.device, received.unpack())
    try:
        yield
    finally:
        if not members.is_owner:
            streams.set_states(members.device, own)


@contextlib.contextmanager
def _own_autocast_cache() -> Iterator[None]:
    """Clears autocast's cache before and after a call.

    Calls must not share the cast of a weight, since their gradients are divided differently.
    """
    torch.clear_autocast_cache()
    try:
        yield
    finally:
        torch.clear_autocast_cache()


class _WithWholeResults(Family):
    """Runs a model in the owner's state, and gathers all that it returns or leaves in there.

    In place of deferred logits, it gathers the operands of their head.
    """

    _results: Packed  # the model's result, and the changes of the state

    def __init__(self, state: LentState) -> None:
        self._state = state
        # The steps and the number of operands of each head, by the position of its logits.
        self._heads: dict[int, tuple[Formula, int]] = {}

    def forward(self, model: nn.Module, args: Args, kwargs: Kwargs, hints: Hints) -> Wrapping:
        with self._state.installed():
            result = yield from family_of(model).forward(model, args, kwargs, hints)
        what = "an output or a new attribute"
        changes = self._state.changes()
        self._results = pack((result, changes), what)
        assert running.call
        running.call.operator = OUTPUT
        in_state = set(map(id, pack(changes, what).tensors))  # later calls send those
        outputs: list[Tensor] = []
        for position, x in enumerate(self._results.tensors):
            head = None if id(x) in in_state else own_logits.head_of(x)
            if head:
                self._heads[position] = head.formula, 1 + len(head.weights)
                outputs += head.hidden, *head.weights
            else:
                outputs.append(x)
        # The view gives each output a node inside the call, even a parameter.
        return [x.view_as(x) if x.requires_grad else x for x in map(full_tensor, outputs)]

    def unpack(self, outputs: Sequence[Tensor]) -> Any:
        """Returns the result and the changes, which `forward` has turned into `outputs`."""
        remaining = iter(outputs)
        tensors = []
        for position in range(len(self._results.tensors)):
            if position in self._heads:
                formula, count = self._heads[position]
                operands = list(itertools.islice(remaining, count))
                tensors.append(formula.compute(operands))
            else:
                tensors.append(next(remaining))
        return self._results.unpack(tensors)


@dataclasses.dataclass(eq=False)
class _OutputGradients:
    """Begins the backward pass of a call."""

    subgroups: Subgroups
    members: _Members
    module: nn.Module
    state: LentState
    first_number: int  # of the call's autograd nodes

    def __call__(self, grads: Grads, roots: Sequence[Node]) -> Grads:
        try:
            grads = self._from_owner(grads)
        except BaseException as error:
            self.subgroups.abort(error)
            raise
        ranks = self.members.group.size
        hooks = contextlib.ExitStack()
        hooks.enter_context(graph.dividing_gradients(roots, grads, self.first_number, ranks))
        compat.after_backward(hooks.close)

        changes = self.subgroups.after_backward
        changes.close()
        changes.enter_context(self.state.installed())
        changes.enter_context(graph.dividing_inner_passes(self.module, ranks))
        compat.after_backward(changes.close)  # `autograd.grad` may stop before the inputs
        return grads

    def _from_owner(self, grads: Grads) -> Grads:
        members = self.members
        if torch.is_grad_enabled():
            raise UnsupportedError(
                'a split call with per_rank_batches="separate" has no second derivative; for '
                "create_graph=True, make the call inside seqsync.torch.unsplit(model)"
            )
        if len({number for (number,) in members.group.numbers(members.call_number)}) > 1:
            raise Error(
                "the ranks run backward() through different calls of the model; with "
                'per_rank_batches="separate", their losses must use the same calls'
            )
        return list(members.broadcast(pack(grads, "a gradient", to_send=True)).unpack())


class _InputGradients:
    """Ends the backward pass of a call."""

    def __init__(self, subgroups: Subgroups, members: _Members, inputs: Sequence[Tensor]) -> None:
        self._subgroups = subgroups
        self._members = members
        self._zeros = [x.new_zeros(()).expand(x.shape) for x in graph.trainable(inputs)]

    def __call__(self, grads: Grads, _: Sequence[Node]) -> Grads:
        self._subgroups.after_backward.close()
        if not grads:
            return []
        group = self._members.group
        has_grad_by_rank = group.numbers(*(grad is not None for grad in grads))
        totals: list[Tensor | None] = []
        for i, grad in enumerate(grads):
            if any(has_grad[i] for has_grad in has_grad_by_rank):
                totals.append(group.mean(self._zeros[i] if grad is None else grad) * group.size)
            else:
                totals.append(None)
        return totals if self._members.is_owner else []
