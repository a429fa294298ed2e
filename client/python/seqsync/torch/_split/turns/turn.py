"""Holds what the passes of one turn share, and has the owner send its values to the group.

    forward.py   the owner sends its arguments, state and random streams, and gets the results
    backward.py  it sends the gradients of those, and gets the gradients of its arguments

The `Graph` joins the two. It is that of an ordinary split call, apart from any script's graph.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from torch import Tensor, nn

from seqsync._patching import patched
from seqsync.errors import UnsupportedError
from seqsync.torch._core.gpu.cudnn_plans import Choices
from seqsync.torch._core.options import CallOptions, WeightChecks
from seqsync.torch._core.runtime import History
from seqsync.torch._internals import compat
from seqsync.torch._models.call.hooks import count_hooks
from seqsync.torch._sharded.call import RunningTurn
from seqsync.torch._sharded.interop import checkpoints
from seqsync.torch._sharded.operand_check import Operands
from seqsync.torch._sharded.operand_log import OperandLog
from seqsync.torch._sharded.tensor import full_tensor, is_split
from seqsync.torch._split.adapter.adapter import naming_owner
from seqsync.torch._split.backward import weight_hooks
from seqsync.torch._split.backward.gradients import Outputs
from seqsync.torch._split.memory.peak import PeakCheck
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.outputs.backward_writes import TurnTensors, Writes
from seqsync.torch._split.outputs.caches import UnaskedCache
from seqsync.torch._split.outputs.delivery import Deliveries
from seqsync.torch._split.outputs.inner_outputs import GradientTap
from seqsync.torch._split.outputs.results import Results, Unpacked
from seqsync.torch._split.outputs.route import OutputRoute
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.sending import contents
from seqsync.torch._split.sending.packing import SentLate, broadcast, pack
from seqsync.torch._split.sending.snapshot import Edits
from seqsync.torch._split.state.borrowed import BorrowedTensors, LateTransfers
from seqsync.torch._split.state.present import Changes
from seqsync.torch._split.state.turn_state import ArrayCopies, TurnState
from seqsync.torch._split.turns import writes
from seqsync.torch._split.turns.messages import BackwardMessage, ForwardMessage
from seqsync.torch._split.turns.request import Request

# It gets the number of a KV cache among the outputs and that cache, and returns a stand-in.
ReplaceCache = Callable[[int, object], object]


class Graph(NamedTuple):
    """Holds what the backward pass needs of the forward pass."""

    leaves: list[Tensor]  # the arguments and attributes that need a gradient
    outputs: Outputs
    routes: list[OutputRoute | None]  # for each output that is the shard of a large one
    state: TurnState
    streams: list[Any]
    taps: dict[int, GradientTap]  # of the results on which others depend, by their position
    watched: TurnTensors


class Turn:
    """Stands for the turn of the rank `owner`. All ranks of its group call the same methods."""

    is_split = True
    is_idle = False  # This rank has no part in the passes.
    all_take_part = True
    heads: Sequence[nn.Linear] = ()  # whose logits a whole pass defers

    def __init__(
        self,
        state: CallState,
        model: WatchedModel,
        request: Request,
        owner: int,
        sums_on_owner: bool,
        replace_cache: ReplaceCache | None,
    ) -> None:
        self.state = state
        self.model = model
        self.request = request
        self.group = request.runtime.group
        self.owner = owner
        self.is_own = owner == self.group.rank
        self.sums_on_owner = sums_on_owner  # see local_gradients.py
        self.mutes_hooks = sums_on_owner or model.gathers  # see weight_hooks.py
        self.replace_cache = replace_cache if replace_cache and self.is_own else _unasked_cache
        self._transfers = LateTransfers(self.group, owner)
        # The latest forward pass leaves these.
        self.graph: Graph | None = None
        self.graph_version = model.failures.graph_version
        self.further_paths: set[str] = set()  # of the `TurnState`, which the graph may read
        self.log = OperandLog({})
        self.peak: PeakCheck | None = None
        self.unchecked_operands: Operands | None = None
        # The first forward pass leaves these.
        self.large: Deliveries | None = None  # the large outputs
        self.first_operands: Operands | None = None
        self._history: History | None = None  # of the steps before it
        self._kernels: Choices = {}  # for attention
        self.changes: Changes | None = None  # of the latest backward pass, for a repeat

    # What the owner sends

    def receive_call(self) -> ForwardMessage:
        """Returns copies of the owner's arguments, state and random streams."""
        return self.request.receive(self._transfers.owner, self._transfers.stand_in)

    def receive_gradients(self, own: BackwardMessage, graph: Graph) -> BackwardMessage:
        """Returns the owner's message. A rank gets only its shard of a large output's gradient."""
        sent = None
        if self.is_own:
            pairs = zip(own.grads, graph.routes, strict=True)
            small: list[Any] = [True if route and x is not None else x for x, route in pairs]
            sent = pack(own._replace(grads=small), "a gradient", to_send=True)
        device = self.request.stream_device
        received = broadcast(self.group, self.owner, sent, device, self._transfers.stand_in)
        message: BackwardMessage = received.unpack()
        grads = list(message.grads)
        for i, route in enumerate(graph.routes):
            if route and grads[i]:
                grads[i] = route.scatter(own.grads[i] if self.is_own else None)
        return message._replace(grads=grads)

    def borrow(self, tensors: Sequence[Tensor]) -> BorrowedTensors:
        """Fetches lazy tensors at once if a hook or other code may read them on only some ranks."""
        borrowed = BorrowedTensors(tensors)
        if borrowed:
            hooks = count_hooks(self.request.module, with_parameters=False)
            if self.request.hints.may_read_alone or self.group.compare(hooks=hooks):
                borrowed.receive_all()
        return borrowed

    # What the owner gets besides the outputs, which forward.py hands over

    def deliver(self, value: object, edits: Edits) -> Callable[[], Unpacked]:
        """Returns a function with which the owner alone can unpack `value` and `edits`."""
        results = Results(self.group, value, edits, owner=self.owner)
        tensors = results.large.hand_over(results.tensors, self.model.run.has_full_graphs)
        results.large.settle(self.model.line)
        return lambda: results.unpack(tensors)

    def deliver_writes(self, changed: Writes) -> Writes:
        """Returns the writes with whole tensors. Those to shards are the same on all ranks."""
        roots = {i: x for i, (x, _) in sorted(changed.items())}
        if split := {i: x for i, x in roots.items() if is_split(x)}:
            unpack = self.deliver(split, {})
            roots |= unpack().value if self.is_own else {}
        return {i: (full_tensor(roots[i]), x) for i, (_, x) in changed.items() if self.is_own}

    def apply(self, edits: Edits) -> None:
        """Makes the changes of the owner's pass to the objects of its script."""
        request = self.request
        for path, edit in sorted(edits.items()):
            target = request.argument_objects.get(path, request.present.target(path))
            if contents.is_opaque(target):
                contents.write(target, ArrayCopies.values_in(edit))
            elif target is not None:
                contents.apply(target, edit)

    def settle(self) -> None:
        """Lets the owner's script read its outputs without the other ranks from now on."""
        if self.large:
            self.large.settle(self.model.line)

    # What surrounds a pass

    @contextlib.contextmanager
    def running(self, phase: Phase, is_discarded: bool = False) -> Iterator[None]:
        """Surrounds either pass."""
        request = self.request
        model = self.model
        is_forward = phase is Phase.FORWARD
        description = RunningTurn(
            runtime=request.runtime,
            options=self._options(),
            line=model.line,
            is_split=self.is_split,
            weights=request.weights.all,
            stop=writes.stop,
            only_measures=request.options.only_measures,
            is_discarded=is_discarded,
        )
        self._put_weights_in_place()
        with contextlib.ExitStack() as stack:
            # The patches and the lower layers learn that this thread runs the owner's turn.
            stack.enter_context(self.state.running_pass(phase, description))
            stack.enter_context(naming_owner(request.runtime.group, self.owner))
            stack.enter_context(patched(self._transfers, "are_possible", True))
            if smaller := model.smaller_groups.get(request.runtime.group.size):
                stack.enter_context(patched(model.adapter, "context", smaller.context))
                stack.enter_context(patched(model.adapter, "reads", smaller.reads))

            # The model prints, writes and runs hooks on weights only as often as in the plain run.
            if self.mutes_hooks:
                stack.enter_context(weight_hooks.muted(model.weights.hooked))
            is_repeated = request.has_run or request.options.only_measures
            if not self.is_own or (is_forward and is_repeated):
                stack.enter_context(writes.muted(request.files))
            elif is_forward:
                stack.enter_context(self.state.held_writes.holding(request.files))
            if not self.is_own or is_discarded:
                stack.enter_context(request.present.keeping_unsent_objects())
            if is_forward and self.state.rewind:
                stack.enter_context(writes.stopping_at_files())
            request.has_run |= self.is_own

            # All ranks get the weights and wrappers of the call, although some have left it.
            stack.enter_context(request.weights.as_at_call())
            if request.options.fsdp1_call:
                stack.enter_context(request.options.fsdp1_call.running(self, is_forward))
            stack.enter_context(compat.outside_ddp())
            yield

    def _options(self) -> CallOptions:
        """Returns what the lower layers may do in a pass. forward.py adds what it finds later."""
        request = self.request
        return CallOptions(
            weights=WeightChecks(are_equal=True),
            is_of_variable=True,
            called=request.module,
            checks_itself=False,
            may_allocate=request.hints.may_allocate,
            may_sum_over_ranks=True,
            needs_plain_masks=request.needs_plain_masks,
            keeps_cpu_stream=True,
            has_one_reader=True,
            needs_padding=request.options.needs_padding,
            may_combine_logits=not request.hints.may_observe_logits,
        )

    def _put_weights_in_place(self) -> None:
        self.request.own_weights.borrow(self.owner)

    def as_at_first(self) -> contextlib.AbstractContextManager[object]:
        """Gives a repeated forward pass the history of steps and the kernels of the first.

        The placement of the tokens, and so the masks of dropout, depend on earlier steps.
        """
        runtime = self.request.runtime
        present = runtime.history
        stack = contextlib.ExitStack()
        stack.enter_context(patched(runtime.cudnn_plans, "shared", self._kernels))
        if self._history is None:
            self._history = present
            return stack
        self.model.has_repeated = True
        runtime.history = self._history._replace(layers=self._history.layers.copy())
        stack.callback(setattr, runtime, "history", present)
        return stack

    @contextlib.contextmanager
    def in_present(
        self, state: TurnState, changes: Changes, keeps_changes: bool
    ) -> Iterator[Edits]:
        """Surrounds a backward pass or a derivative. See Note [Present state].

        With `keeps_changes`, the owner works on the tensors of its script, as in the plain run.
        On exit, the result has what the pass has changed in containers.
        """
        own = self.request.present.latest if self.is_own and keeps_changes else None
        received = changes.edits.tensors
        borrowed = self.borrow(received)
        if own:
            pairs = zip(received, own.edits.tensors, strict=True)
            received = [x if isinstance(x, SentLate) else original for x, original in pairs]
            changes = changes._replace(edits=changes.edits._replace(tensors=received))
        with state.installed(changes, with_opaque=own is None) as edits:
            yield edits
        if any(isinstance(x, Tensor) and x.grad is not None for x in received):
            raise UnsupportedError(
                "a reentrant checkpoint uses a tensor that needs a gradient, and that was assigned "
                f"after the call at {self.model.line}; pass it to the checkpoint as an argument"
            )
        for write in borrowed.changes():
            if own:
                write.apply(own.edits.tensors)

    # Between the passes

    def check(self) -> None:
        """Compares the operands of the latest forward pass between the ranks.

        It follows the launches of the backward pass, so that no GPU runs out of work.
        """
        operands, self.unchecked_operands = self.unchecked_operands, None
        if operands:
            operands.check(self.group, self.first_operands)
            self.first_operands = self.first_operands or operands

    def free_shards(self) -> None:
        """Frees the outputs that no rank has any longer. Each keeps its shard for a lone read."""
        if self.is_split:
            self.request.runtime.serve_reads()

    def has_hooks(self) -> bool:
        """Returns whether the backward pass runs hooks or autograd functions of the model."""
        return self.model.has_functions or self.has_gradient_hooks()

    def has_gradient_hooks(self) -> bool:
        return self.model.has_tensor_hooks or any(map(_has_backward_hooks, self.request.modules))

    def repeats_model_code(self) -> bool:
        """Returns whether the backward pass may run checkpoints, hooks or autograd functions."""
        return self.request.runtime in checkpoints.runtimes or self.has_hooks()

    def reached_weights(self) -> list[Tensor]:
        """Returns the model's weights, without those that the called module cannot reach."""
        weights = self.model.weights.leaves()
        if self.request.module not in self.model.layers:
            return weights
        unused = self.request.weights.unused
        return [p for p in weights if not (p.requires_grad and id(p) in unused)]


def _unasked_cache(number: int, cache: object) -> UnaskedCache:
    return UnaskedCache(None)


def _has_backward_hooks(module: nn.Module) -> bool:
    tables = compat.hook_tables(module)
    return bool(tables["backward"] or tables["backward_pre"])
