"""Runs the forward pass of a turn: all ranks call the model as its owner has."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._core.options import Received, WeightChecks
from seqsync.torch._internals import compat
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.explain.record import RecordedCall
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import refuse, with_options
from seqsync.torch._sharded.interop import new_memory
from seqsync.torch._sharded.operand_check import Operands
from seqsync.torch._sharded.semantics import foreign
from seqsync.torch._split.backward import gradients
from seqsync.torch._split.backward.gradients import Grads, Outputs
from seqsync.torch._split.memory import peak
from seqsync.torch._split.memory.owner import count_outputs
from seqsync.torch._split.outputs.backward_writes import TurnTensors, Writes
from seqsync.torch._split.outputs.results import Results
from seqsync.torch._split.phases import Phase
from seqsync.torch._split.prediction import head, room
from seqsync.torch._split.prediction.tokens import Shape
from seqsync.torch._split.sending import own_device
from seqsync.torch._split.sending.packing import Packed
from seqsync.torch._split.sending.snapshot import Edits, StateSnapshot, View
from seqsync.torch._split.state.borrowed import LateWrite
from seqsync.torch._split.state.present import Changes, objects_in
from seqsync.torch._split.state.turn_state import ArrayCopies, TurnState
from seqsync.torch._split.turns import autocast_cache, derivatives, gaps
from seqsync.torch._split.turns.messages import Derivative, OwnerState
from seqsync.torch._split.turns.request import Learning, containers_in, objects_of
from seqsync.torch._split.turns.turn import Graph, Turn


class ForwardResult(NamedTuple):
    """Holds what the owner's script gets of its forward pass."""

    results: Results
    tensors: list[Tensor]  # those of the results, as leaves
    state: View
    streams: list[Any]
    late_writes: list[LateWrite]
    passed_on: dict[int, int]  # see `BorrowedTensors`
    backward_writes: Writes  # of a derivative


class ForwardPass:
    """Runs once, and leaves its graph in the `turn`. All methods are collective."""

    def __init__(self, turn: Turn) -> None:
        self._turn = turn
        self._model = turn.model
        self._request = turn.request
        self._log = turn.request.new_log()

    def run(
        self, surroundings: Callable[[Callable[[], Any]], Any] | None = None
    ) -> ForwardResult | None:
        """Runs for the first time, or again in a replay. Only the owner needs the result."""
        turn = self._turn
        if turn.is_idle:
            return None
        peak.close()
        weights = self._request.state.weights.restored(self._model.line)
        run = surroundings or self._request.surroundings.run
        with weights, turn.as_at_first(), turn.running(Phase.FORWARD):
            outcome: ForwardResult = run(self._compute)
        assert turn.graph
        turn.further_paths = turn.graph.state.drop_unused()
        turn.graph_version = self._model.failures.graph_version
        return outcome

    def _compute(self) -> ForwardResult:
        turn = self._turn
        request = self._request
        device = request.stream_device

        # Each rank gets its own copies of the owner's arguments and state.
        with _counting_writes():
            message = turn.receive_call()
        leaves = message.differentiable()
        state = _with_own_nodes(message.state)
        owner_state: OwnerState = state.unpack()
        with _counting_writes():
            arguments = gaps.restored(_with_own_nodes(message.arguments), owner_state.gaps)
        wanted = [_with_own_nodes(x.wanted) for x in message.derivatives]
        inputs = {k: own_device.restored(x, device) for k, x in arguments.unpack().items()}
        view, further = request.state.view_of(owner_state.values, turn.is_own, device)
        further |= objects_of(inputs)
        received = StateSnapshot(containers_in(further))
        arrays = ArrayCopies(further)
        counts = list(map(compat.write_count, arguments.tensors))
        borrowed = turn.borrow(state.tensors)

        # The model runs in the owner's state. Afterwards, each rank has its own state again.
        with request.state.installed(view) as (end, edits), operand_log.recording(self._log):
            streams.set_states(device, owner_state.streams)
            with self._in_lockstep():
                value = self._call(inputs, arguments, owner_state.on_host)
            random_states = streams.get_states(device)

        # The results are the model's value, and all that it has changed.
        late_writes = borrowed.changes()
        edits |= received.edits({}, received.changes()) | arrays.edits()
        further |= objects_in(edits, "new", request.state)
        turn_state = TurnState(request.state, end, further, device)
        replace_cache = turn.replace_cache if _drops_cache(request.module, inputs) else None
        given = [*arguments.tensors, *state.tensors]
        written = [i for i, x in enumerate(arguments.tensors) if compat.write_count(x) != counts[i]]
        results = Results(turn.group, value, edits, given, written, replace_cache, turn.owner)
        self._check_results(results, value)
        if request.returned and not turn.is_split:
            request.returned.check(results.tensors, self._model.arithmetic, self._model.line)
        gaps.check_views(results.tensors, arguments.tensors, owner_state.gaps)
        del value

        # For `torch.autograd.grad`, the gradients take the place of those results.
        watched = results.watched
        changed: Writes = {}
        for part, sent in zip(wanted, message.derivatives, strict=True):
            derivative = part.unpack()
            with self._in_derivative(turn_state, derivative, sent.changes.unpack()) as edits:
                with watched.watching(turn.is_own) as by_hooks:
                    found = self._differentiate(results, leaves, derivative)
                random_states = streams.get_states(device)
            results = Results(turn.group, found, edits, owner=turn.owner)
            changed |= watched.hidden_writes() | turn.deliver_writes(by_hooks)

        self._end_log(results)
        self._keep_graph(results, leaves, turn_state, random_states, watched)
        kept = request.state.to_keep(end)
        passed_on = borrowed.passed_on(results.tensors)
        tensors = self._hand_over(results)
        return ForwardResult(results, tensors, kept, random_states, late_writes, passed_on, changed)

    def _in_lockstep(self) -> contextlib.AbstractContextManager[None]:
        if lockstep := self._model.failures.lockstep:
            return lockstep.checking(self._request.module, self._turn.group)
        return contextlib.nullcontext()

    def _call(self, inputs: Inputs, arguments: Packed, on_host: dict[int, np.ndarray]) -> object:
        """Runs the model. A split pass also notes the tokens and the memory of such inputs."""
        turn = self._turn
        request = self._request
        if not turn.is_split:
            with head.deferring(turn.heads):
                return request.method(inputs)
        adapter = self._model.adapter
        assert adapter
        device = request.stream_device
        shape = Shape.of(inputs, len(arguments.data))
        earlier = weakref.ref(adapter.latest) if adapter.latest else lambda: None
        learning = request.options.learning
        is_measured = learning is not None and learning.measures(shape, self._model.run.is_auto)
        allocated = room.allocator_bytes(device, "allocated") if is_measured else 0
        turn.peak = None
        trains_on_gpu = request.has_gradients and device.type == "cuda"
        if learning and trains_on_gpu and (is_measured or adapter.record.is_measured_step):
            turn.peak = peak.PeakCheck(adapter.record, device, learning.limits, shape.sizes)
        weights = WeightChecks(are_equal=True, are_done=request.weights.are_compared)
        received = {
            id(x): Received(i, compat.write_count(x), on_host.get(i))
            for i, x in enumerate(arguments.tensors)
        }
        with (
            with_options(weights=weights, received=received, must_measure=is_measured) as options,
            new_memory.zeroed(request.runtime, options),
        ):
            value = request.method(inputs)
        call = adapter.latest
        if call is None or call is earlier():  # The model has made no split call.
            return value
        request.weights.are_compared = True
        if learning and isinstance(call, RecordedCall):
            self._learn(learning, shape, call, allocated if is_measured else None)
        return value

    def _learn(
        self, learning: Learning, shape: Shape, call: RecordedCall, allocated: int | None
    ) -> None:
        """If the `call` was measured, so many bytes were `allocated` before it."""
        request = self._request
        limits = learning.limits
        ranks = self._model.runtime.group.size
        may_skip_padding = not request.options.needs_padding
        limits.add(learning.kind, shape, call, learning.position, may_skip_padding, ranks)
        if self._turn.peak:
            self._turn.peak.after_forward(call)
        if allocated is not None:
            kept = room.allocator_bytes(request.stream_device, "allocated") - allocated
            if not limits.add_memory(learning.kind, shape, call, kept) and self._model.run.is_auto:
                name = type(request.module).__name__
                self._model.run.report(
                    f"cannot count the activations of {name}, and so splits all but its short "
                    "batches; set SEQSYNC_SPLIT_ABOVE to the tokens that fit one rank"
                )
        if self._turn.is_own and request.has_gradients:
            of_kind = limits.turns_of(learning.kind, shape)
            self._model.short_calls.own_turn = of_kind, limits.tokens_of(shape.sizes, call)

    def _check_results(self, results: Results, value: object) -> None:
        """Has an offered call run whole if a hook has taken an activation, as for Grad-CAM.

        The script may want its gradient, which would stay inside the turn (inner_outputs.py).
        """
        request = self._request
        if self._log.has_inner_backward and results.stores_used_leaf:
            refuse(
                "the model differentiates inside its call, and stores a leaf tensor whose .grad "
                "would stay inside the turn",
                "store a detached tensor, and call requires_grad_() in the next call",
            )
        is_first = self._turn.first_operands is None and self._turn.state.rewind is not None
        if is_first and request.is_unknown and not request.module.training:
            if results.leaves_inner_tensor(value):
                raise UnsupportedError("it hands the script an activation through a hook")

    @contextlib.contextmanager
    def _in_derivative(
        self, state: TurnState, derivative: Derivative, changes: Changes
    ) -> Iterator[Edits]:
        """On exit, the result has the changes that the script gets. See derivatives.py."""
        turn = self._turn
        request = self._request
        # If the derivative has a graph, the backward pass through that graph makes the changes.
        has_graph = derivative.create_graph
        kept: Edits = {}
        present = turn.in_present(state, changes, keeps_changes=not has_graph)
        with present as edits, operand_log.recording(self._log):
            with derivatives.noting_writes(request.state, has_graph and turn.is_own) as written:
                streams.set_states(request.stream_device, derivative.streams)
                yield kept
        edits = derivatives.without_graphs(edits, state, self._model.line)
        # A whole pass does not see what its hooks do, and an offered one may run alone.
        has_unseen_hooks = not turn.is_split and turn.state.offer and turn.has_gradient_hooks()
        if not has_graph:
            kept.update(edits)
        elif edits or written or self._log.has_changed_gradients or has_unseen_hooks:
            raise derivatives.second_graph_error(self._model.line)

    def _differentiate(
        self, results: Results, leaves: list[Tensor], derivative: Derivative
    ) -> Grads:
        """Returns the gradients that the script has asked for with `torch.autograd.grad`."""
        group = self._turn.group
        used = [
            (x, route.take(grad) * group.size if route else grad)
            for x, route, grad in zip(*results.differentiable(), derivative.grads, strict=True)
            if grad is not None
        ]
        weights = self._model.weights.leaves()
        wanted = [*leaves[: derivative.inputs], *(weights[i] for i in derivative.weights)]
        with torch.autocast(self._request.stream_device.type, enabled=False):
            found = torch.autograd.grad(
                [x for x, _ in used],
                wanted,
                [grad for _, grad in used],
                create_graph=derivative.create_graph,
                allow_unused=True,
            )
        return [None if x is None else group.mean(x) for x in found]

    def _end_log(self, results: Results) -> None:
        """Notes what the operators of the pass have shown, and leaves them for `Turn.check`."""
        turn, model, request, log = self._turn, self._model, self._request, self._log
        common = [x for i, x in enumerate(results.tensors) if i not in results.large.routes]
        common += results.large.samples(results.tensors)
        log.add_outputs(type(request.module).__name__, common, model.line)

        # The script may update frozen weights that the pass has not used, such as their average.
        # If one has gone into a plain tensor instead, operand_check.py compares that.
        # A whole pass logs no operators, so its owner goes by the other ranks' turns.
        if (turn.is_own or request.options.runs_whole) and turn.first_operands is None:
            call = model.adapter and model.adapter.latest
            if call and log.weights and not call.graphs:  # A compiled graph logs nothing.
                request.weights.unused |= request.state.weights.keep_only(log.weights)

        turn.log = log
        if turn.is_split:
            request.runtime.weights.operands = log.weights
        model.has_large_attributes |= results.has_large_attributes
        model.has_tensor_hooks |= log.has_tensor_hooks
        model.has_functions |= log.has_functions
        if turn.is_split:
            kind = request.module, request.has_gradients
            model.has_new_memory[kind] = log.has_new_memory or model.has_new_memory.get(kind, False)
        turn.unchecked_operands = Operands(log, request.stream_device, model.arithmetic)
        # Nor does a whole pass log its hooks, so it may have some.
        may_have_hooks = log.has_tensor_hooks or (request.has_gradients and not turn.is_split)
        request.may_fill_arguments |= may_have_hooks and turn.is_own

    def _keep_graph(
        self,
        results: Results,
        leaves: list[Tensor],
        state: TurnState,
        random_states: list[Any],
        watched: TurnTensors,
    ) -> None:
        turn = self._turn
        request = self._request
        tensors, routes = results.differentiable()
        outputs = Outputs(tensors, [i for i, route in enumerate(routes) if route])
        autocast_cache.note_casts(request.module, outputs.handles)
        taps, results.taps = results.taps, {}
        turn.graph = Graph(leaves, outputs, routes, state, random_states, taps, watched)

        # An unused attribute stays out of the script's graph. It is usually left from an earlier
        # step, whose graph has been freed.
        attributes = range(request.differentiable_arguments, len(leaves))
        if attributes and turn.is_own and turn.first_operands is None and not request.is_derivative:
            nodes = gradients.nodes_of(outputs.handles)
            used = set(map(id, gradients.leaves_of(nodes).values()))
            for i in attributes:
                if id(leaves[i]) not in used:
                    request.differentiable[i] = None

    def _hand_over(self, results: Results) -> list[Tensor]:
        """Returns the owner's tensors as leaves. Nobody gets those of a repeated pass."""
        turn = self._turn
        tensors, results.tensors = results.tensors, []
        if turn.large:
            results.large.discard()
            return []
        tensors = results.large.hand_over(tensors, self._model.run.has_full_graphs)
        turn.large = results.large
        if turn.is_own and turn.is_split:
            count_outputs(self._model, tensors)
        return [x.detach().requires_grad_(x.requires_grad) for x in tensors if turn.is_own]


def _counting_writes() -> contextlib.AbstractContextManager[object]:
    """Returns a block whose new tensors count their writes, also later in inference mode."""
    is_inference = torch.is_inference_mode_enabled()
    return torch.inference_mode(False) if is_inference else contextlib.nullcontext()


def _with_own_nodes(part: Packed) -> Packed:
    """A split call marks the autograd node of each input, and a model may write to an input."""
    copies = [foreign.mark_received(x.clone()) if x.requires_grad else x for x in part.tensors]
    return part._replace(tensors=copies)


def _drops_cache(module: torch.nn.Module, inputs: Inputs) -> bool:
    """Returns whether a model of transformers is called without a request for its KV cache."""
    is_asked = inputs.get("use_cache") or inputs.get("past_key_values") is not None
    return hasattr(module, "config") and not is_asked
