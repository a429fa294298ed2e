"""Runs the forward and the backward pass of one turn inside a model's call.

    forward     the owner sends its arguments, state and random streams, and gets the results
    backward    it sends the gradients of those, and gets the gradients of its arguments

In between, this is an ordinary split call, whose graph is apart from that of any script.
"""

from __future__ import annotations

import contextlib
import functools
import math
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync._patching import patched
from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._core.gpu.cudnn_plans import Choices
from seqsync.torch._core.runtime import History, TurnOptions
from seqsync.torch._internals import compat
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.call.hooks import count_hooks
from seqsync.torch._models.explain.record import RecordedCall
from seqsync.torch._models.sending import contents, own_device
from seqsync.torch._models.sending.packing import Packed, SentLate, broadcast, pack
from seqsync.torch._models.sending.snapshot import Edits, StateSnapshot, View
from seqsync.torch._models.turn.adapter import naming_owner
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import RunningTurn
from seqsync.torch._sharded.interop import checkpoints, new_memory
from seqsync.torch._sharded.operand_log import OperandLog
from seqsync.torch._sharded.tensor import full_tensor, is_split
from seqsync.torch._split.backward import gradients, local_gradients, weight_hooks
from seqsync.torch._split.backward.gradients import Grads, Outputs
from seqsync.torch._split.memory import peak
from seqsync.torch._split.memory.owner import count_outputs
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.outputs.backward_writes import TurnTensors, Writes
from seqsync.torch._split.outputs.caches import UnaskedCache
from seqsync.torch._split.outputs.delivery import Deliveries
from seqsync.torch._split.outputs.inner_outputs import GradientTap
from seqsync.torch._split.outputs.results import Results
from seqsync.torch._split.outputs.route import OutputRoute
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.prediction import room
from seqsync.torch._split.prediction.tokens import Shape
from seqsync.torch._split.state.borrowed import BorrowedTensors, LateTransfers, LateWrite
from seqsync.torch._split.state.operands import Operands
from seqsync.torch._split.state.present import Changes, objects_in
from seqsync.torch._split.state.turn_state import TurnState
from seqsync.torch._split.turns import derivatives, writes
from seqsync.torch._split.turns.request import (
    Derivative,
    Learning,
    Request,
    containers_in,
    objects_of,
)
from seqsync.torch._split.turns.threads import default_dtype, uncounted

_CHECKED_PASSES = 8  # so many first backward passes of a model have their operands compared


class Graph(NamedTuple):
    """Holds what the backward pass needs of the forward pass."""

    leaves: list[Tensor]  # the arguments and attributes that need a gradient
    outputs: Outputs
    routes: list[OutputRoute | None]  # for each of those that is the shard of a large output
    state: TurnState
    streams: list[Any]
    taps: dict[int, GradientTap]  # of the results on which others depend, by their position
    watched: TurnTensors


class Script(NamedTuple):
    """Holds what a backward pass takes from the owner's script, besides the gradients."""

    only: list[int] | None  # the positions of the weights that get a gradient, if it names them
    frozen: list[int]  # see `CallWeights.frozen_since`. PyTorch gives those no gradient.
    streams: list[Any]
    dtype: torch.dtype  # the default one
    retained: list[int]  # the positions of the outputs that retain their gradient
    changes: Changes | None  # None on a rank that is still inside its call
    number: int  # of this backward pass through the model

    @property
    def is_checked(self) -> bool:
        """Returns whether the ranks compare the operands. It takes time, and waits for the GPU."""
        is_square = math.isqrt(self.number) ** 2 == self.number
        has_own_values = bool(self.changes and self.changes.unsent)
        return self.number <= _CHECKED_PASSES or is_square or has_own_values


class ForwardResult(NamedTuple):
    """Holds what the owner's script gets of its forward pass."""

    results: Results
    tensors: list[Tensor]  # those of the results, as leaves
    state: View
    streams: list[Any]
    late_writes: list[LateWrite]
    passed_on: dict[int, int]  # see `BorrowedTensors`
    backward_writes: Writes  # of a derivative


class Passes:
    """Runs the turn of the rank `owner`. All methods are collective."""

    is_split = True
    _all_take_part = True

    def __init__(
        self,
        state: CallState,
        model: WatchedModel,
        request: Request,
        owner: int,
        sums_on_owner: bool,
    ) -> None:
        self._state = state
        self._model = model
        self.sums_on_owner = sums_on_owner  # see local_gradients.py
        self._request = request
        self._runtime = request.runtime
        self._group = request.runtime.group
        self.owner = owner
        self.is_own = owner == self._group.rank
        self.mutes_hooks = sums_on_owner or model.gathers  # see weight_hooks.py
        # It gets the number of a KV cache among the outputs and that cache, and gives a stand-in.
        self.replace_cache: Callable[[int, object], object] = lambda *_: UnaskedCache(None)
        self.large: Deliveries | None = None  # the outputs of the first forward pass
        self._transfers = LateTransfers(self._group, owner)
        self._graph: Graph | None = None
        self._graph_version = model.failures.graph_version
        self.further_paths: set[str] = set()  # of the `TurnState`, which its graph may read
        self.changes: Changes | None = None  # of the latest backward pass, for a repeat
        self._history: History | None = None  # before the first forward pass
        self._kernels: Choices = {}  # for attention, which that pass has made
        self._first: Operands | None = None  # of that pass
        self._unchecked: Operands | None = None
        self._peak: peak.PeakCheck | None = None

    @contextlib.contextmanager
    def _running(self, phase: Phase) -> Iterator[None]:
        """Surrounds either pass."""
        self._put_weights_in_place()
        with contextlib.ExitStack() as stack:
            self._enter_phase(stack, phase)
            self._prevent_repeated_effects(stack, phase)
            self._restore_model_of_call(stack, phase)
            yield

    def _enter_phase(self, stack: contextlib.ExitStack, phase: Phase) -> None:
        """Tells the patches and the lower layers that this thread runs the owner's turn."""
        request = self._request
        turn = RunningTurn(
            request.module,
            self._model.line,
            self.is_split,
            request.options.needs_padding,
            request.is_unknown,
            request.needs_plain_masks,
            request.hints.may_observe_logits,
        )
        stack.enter_context(self._state.running_pass(phase, turn))
        stack.enter_context(naming_owner(self._runtime.group, self.owner))
        stack.enter_context(patched(self._transfers, "are_possible", True))
        if smaller := self._model.smaller_groups.get(self._runtime.group.size):
            stack.enter_context(patched(self._model.adapter, "context", smaller.context))
            stack.enter_context(patched(self._model.adapter, "reads", smaller.reads))

    def _prevent_repeated_effects(self, stack: contextlib.ExitStack, phase: Phase) -> None:
        """Has the model print, write and run hooks on weights only as often as in the plain run."""
        is_forward = phase is Phase.FORWARD
        if self.mutes_hooks:
            stack.enter_context(weight_hooks.muted(self._model.weights.hooked))
        is_repeated = self._request.has_run or self._request.only_measures
        if not self.is_own or (is_forward and is_repeated):
            stack.enter_context(writes.muted())
        if is_forward and self._state.rewind:
            stack.enter_context(writes.stopping_at_files(not self._request.is_unknown))
        self._request.has_run |= self.is_own

    def _restore_model_of_call(self, stack: contextlib.ExitStack, phase: Phase) -> None:
        """Gives all ranks the same weights and wrappers, whether their call has returned or not."""
        request = self._request
        stack.enter_context(request.weights.as_at_call())
        stack.enter_context(patched(self._runtime, "turn", TurnOptions(request.weights.unused)))
        if request.options.fsdp1_call:
            stack.enter_context(request.options.fsdp1_call.running(self, phase is Phase.FORWARD))
        stack.enter_context(compat.outside_ddp())

    def _put_weights_in_place(self) -> None:
        self._request.frozen.borrow(self.owner)

    # The forward pass

    def forward(
        self, surroundings: Callable[[Callable[[], Any]], Any] | None = None
    ) -> ForwardResult | None:
        """Runs the turn's forward pass, for the first time or again in a replay.

        Only the owner needs the result.
        """
        peak.close()
        weights = self._request.state.weights.restored(self._model.line)
        run = surroundings or self._request.surroundings.run
        with weights, self._as_at_first(), self._running(Phase.FORWARD):
            outcome: ForwardResult = run(self._forward)
        assert self._graph
        self.further_paths = self._graph.state.drop_unused()
        self._graph_version = self._model.failures.graph_version
        return outcome

    def _as_at_first(self) -> contextlib.AbstractContextManager[object]:
        """Gives a repeated pass the history of steps and the kernels that the first pass had.

        The placement of the tokens, and so the masks of dropout, depend on earlier steps.
        """
        present = self._runtime.history
        stack = contextlib.ExitStack()
        stack.enter_context(patched(self._runtime.cudnn_plans, "shared", self._kernels))
        if self._history is None:
            self._history = present
            return stack
        self._model.has_repeated = True
        self._runtime.history = self._history._replace(layers=self._history.layers.copy())
        stack.callback(setattr, self._runtime, "history", present)
        return stack

    def _receive(self) -> list[Packed]:
        return self._request.receive(self.owner, self._transfers.stand_in)

    def _call(self, inputs: Inputs, arguments: Packed) -> object:
        """Runs the model, and notes the tokens and the memory of such inputs."""
        request = self._request
        adapter = self._model.adapter
        assert adapter
        shape = Shape.of(inputs, len(arguments.data))
        earlier = weakref.ref(adapter.latest) if adapter.latest else lambda: None
        learning = request.options.learning
        is_measured = learning is not None and learning.measures(shape, self._model.run.is_auto)
        allocated = room.allocator_bytes(request.stream_device, "allocated") if is_measured else 0
        self._peak = None
        trains_on_gpu = request.has_gradients and request.stream_device.type == "cuda"
        if learning and trains_on_gpu and (is_measured or adapter.record.is_measured_step):
            device = request.stream_device
            self._peak = peak.PeakCheck(adapter.record, device, learning.limits, shape.sizes)
        options = TurnOptions(
            unused=request.weights.unused,
            are_weights_compared=request.weights.are_compared,
            turns=self._group.size,
            must_compare_weights=request.hints.may_have_own_weights,
            must_measure=is_measured,
            only_measures=request.only_measures,
            received={id(x): (i, compat.write_count(x)) for i, x in enumerate(arguments.tensors)},
        )
        has_tiles = bool(self._runtime.tile_tokens)
        with patched(self._runtime, "turn", options), new_memory.zeroed(has_tiles):
            value = request.method(inputs)
        call = adapter.latest
        if call is None or call is earlier():
            return value
        request.weights.are_compared = not request.frozen.differ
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
        if self._peak:
            self._peak.after_forward(call)
        if allocated is not None:
            kept = room.allocator_bytes(request.stream_device, "allocated") - allocated
            if not limits.add_memory(learning.kind, shape, call, kept) and self._model.run.is_auto:
                name = type(request.module).__name__
                self._model.run.report(
                    f"cannot count the activations of {name}, and so splits all but its short "
                    "batches; set SEQSYNC_SPLIT_ABOVE to the tokens that fit one rank"
                )
        if self.is_own and request.has_gradients:
            of_kind = limits.turns_of(learning.kind, shape)
            self._model.short_calls.own_turn = of_kind, limits.tokens_of(shape.sizes, call)

    def _forward(self) -> ForwardResult:
        """Calls the model with the owner's arguments and state, and keeps the graph."""
        request = self._request
        device = request.stream_device
        with _counting_writes():
            parts = self._receive()
        changes = parts[3::2]  # one follows each derivative, and no gradient flows through it
        del parts[3::2]
        leaves = [x for part in parts for x in part.tensors if x.requires_grad]
        # A split call marks the autograd node of each input, and a model may write to an input.
        arguments, state, *wanted = map(_with_own_nodes, parts)
        inputs = {k: own_device.restored(x, device) for k, x in arguments.unpack().items()}
        random_states, lent = state.unpack()
        view, further = request.state.view_of(lent, self.is_own, device)
        further |= objects_of(inputs)
        received = StateSnapshot(containers_in(further))
        counts = list(map(compat.write_count, arguments.tensors))
        borrowed = self._borrowed(state.tensors)

        log = OperandLog()
        with request.state.installed(view) as (end, edits), operand_log.recording(log):
            streams.set_states(device, random_states)
            with self._in_lockstep():
                value = self._call(inputs, arguments)
            random_states = streams.get_states(device)
        late_writes = borrowed.changes()
        edits |= received.edits({}, received.changes())
        further |= objects_in(edits, "new", request.state)
        turn_state = TurnState(request.state, end, further, device)
        replace_cache = self.replace_cache if _drops_cache(request.module, inputs) else None
        given = [*arguments.tensors, *state.tensors]
        written = [i for i, x in enumerate(arguments.tensors) if compat.write_count(x) != counts[i]]
        results = Results(self._group, value, edits, given, written, replace_cache, self.owner)
        self._check_results(results, value)
        del value
        watched = results.watched
        changed: Writes = {}
        for part, since in zip(wanted, changes, strict=True):
            derivative = part.unpack()
            with self._in_derivative(turn_state, derivative, since.unpack(), log) as edits:
                with watched.watching(self.is_own) as by_hooks:
                    found = self._differentiate(results, leaves, derivative)
                random_states = streams.get_states(device)
            results = Results(self._group, found, edits, owner=self.owner)
            changed |= watched.hidden_writes() | self._on_owner(by_hooks)

        self._end_log(log, results)
        # A whole pass does not log its hooks.
        may_have_hooks = log.has_tensor_hooks or (request.has_gradients and not self.is_split)
        request.may_fill_arguments |= may_have_hooks and self.is_own
        self._keep_graph(results, leaves, turn_state, random_states, watched)
        kept = request.state.to_keep(end)
        passed_on = borrowed.passed_on(results.tensors)
        tensors = self._hand_over(results)
        return ForwardResult(results, tensors, kept, random_states, late_writes, passed_on, changed)

    def _in_lockstep(self) -> contextlib.AbstractContextManager[None]:
        if lockstep := self._model.failures.lockstep:
            return lockstep.checking(self._request.module, self._group)
        return contextlib.nullcontext()

    def _borrowed(self, tensors: Sequence[Tensor]) -> BorrowedTensors:
        borrowed = BorrowedTensors(tensors)
        if borrowed and self._may_read_alone():
            borrowed.receive_all()
        return borrowed

    def _may_read_alone(self) -> bool:
        """Returns whether the model may run code on only some ranks, such as a hook."""
        hooks = count_hooks(self._request.module, with_parameters=False)
        return self._request.hints.may_read_alone or bool(self._group.compare(hooks=hooks))

    def _end_log(self, log: OperandLog, results: Results) -> None:
        request = self._request
        common = [x for i, x in enumerate(results.tensors) if i not in results.large.routes]
        common += results.large.samples(results.tensors)
        log.add_outputs(type(request.module).__name__, common, self._model.line)
        # A whole pass logs no operators, so its owner goes by the turns.
        if (self.is_own or request.options.runs_whole) and self._first is None:
            self._note_unused_weights(log)
        self._model.has_large_attributes |= results.has_large_attributes
        self._model.has_backward_code |= log.has_tensor_hooks or log.has_functions
        self._unchecked = Operands(log, request.stream_device, self._model.arithmetic)

    def _keep_graph(
        self,
        results: Results,
        leaves: list[Tensor],
        state: TurnState,
        random_states: list[Any],
        watched: TurnTensors,
    ) -> None:
        tensors, routes = results.differentiable()
        outputs = Outputs(tensors, [i for i, route in enumerate(routes) if route])
        taps, results.taps = results.taps, {}
        self._graph = Graph(leaves, outputs, routes, state, random_states, taps, watched)
        if self.is_own and self._first is None:
            self._unlink_unused(leaves)

    def _hand_over(self, results: Results) -> list[Tensor]:
        """Returns the owner's tensors as leaves. Nobody gets those of a repeated pass."""
        tensors, results.tensors = results.tensors, []
        if self.large:
            results.large.discard()
            return []
        tensors = results.large.hand_over(tensors, self._model.run.has_full_graphs)
        self.large = results.large
        if self.is_own and self.is_split:
            count_outputs(self._model, tensors)
        return [x.detach().requires_grad_(x.requires_grad) for x in tensors if self.is_own]

    def settle(self) -> None:
        """Lets the owner's script read its outputs without the other ranks from now on."""
        if self.large:
            self.large.settle(self._model.line)

    def _check_results(self, results: Results, value: object) -> None:
        """Has an offered call run whole if a hook has taken an activation, as for Grad-CAM.

        The script may want its gradient, which would stay inside the turn (inner_outputs.py).
        """
        request = self._request
        is_first = self._first is None and self._state.rewind is not None
        if is_first and request.is_unknown and not request.module.training:
            if results.leaves_inner_tensor(value):
                raise UnsupportedError("it hands the script an activation through a hook")

    def _note_unused_weights(self, log: OperandLog) -> None:
        """Stops watching the frozen weights that the pass has not used.

        The script may update an average of the weights that the model holds beside them.

        If such a weight has gone into a plain tensor instead, operands.py compares that.
        """
        request = self._request
        call = self._model.adapter and self._model.adapter.latest
        if call and log.weights and not call.graphs:  # a compiled graph logs nothing
            request.weights.unused |= request.state.weights.keep_only(log.weights)

    @contextlib.contextmanager
    def _in_derivative(
        self, state: TurnState, derivative: Derivative, changes: Changes, log: OperandLog
    ) -> Iterator[Edits]:
        """On exit, the result has the changes that the script gets. See derivatives.py."""
        request = self._request
        has_graph = derivative.create_graph  # so its own backward pass makes the changes
        kept: Edits = {}
        with self._in_present(state, changes, not has_graph) as edits, operand_log.recording(log):
            with derivatives.noting_writes(request.state, has_graph and self.is_own) as written:
                streams.set_states(request.stream_device, derivative.streams)
                yield kept
        edits = derivatives.without_graphs(edits)
        has_hooks = log.has_tensor_hooks or any(map(_has_backward_hooks, request.modules))
        if not has_graph:
            kept.update(edits)
        elif edits or written or has_hooks:
            derivatives.warn_of_second_graph(self._model.line)

    def _differentiate(
        self, results: Results, leaves: list[Tensor], derivative: Derivative
    ) -> Grads:
        """Returns the gradients that the script has asked for with `torch.autograd.grad`."""
        used = [
            (x, route.take(grad) * self._group.size if route else grad)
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
        return [None if x is None else self._group.mean(x) for x in found]

    def _unlink_unused(self, leaves: list[Tensor]) -> None:
        """Keeps the attributes that the pass has not used out of the script's graph.

        Such an attribute is usually left from an earlier step, whose graph has been freed.
        """
        request = self._request
        if request.is_derivative or len(leaves) == request.differentiable_arguments:
            return
        assert self._graph
        nodes = gradients.nodes_of(self._graph.outputs.handles)
        used = set(map(id, gradients.leaves_of(nodes).values()))
        for i in range(request.differentiable_arguments, len(leaves)):
            if id(leaves[i]) not in used:
                request.differentiable[i] = None

    def check(self) -> None:
        """Compares the operands of the latest forward pass between the ranks.

        It follows the launches of the backward pass, so that no GPU runs out of work.
        """
        operands, self._unchecked = self._unchecked, None
        if operands:
            operands.check(self._group, self._first)
            self._first = self._first or operands

    def drop_graph(self, runs_backward: bool = False, is_checked: bool = True) -> None:
        """Frees the activations. A model that swaps its blocks needs a backward pass for that."""
        graph, self._graph = self._graph, None
        if self.large:
            self.large.discard()
        if graph is None or self._graph_version != self._model.failures.graph_version:
            return
        runs_backward |= any(flag for (flag,) in self._group.numbers(self._has_hooks()))
        runs_backward &= self._request.has_gradients  # a leaf among the outputs may still need one
        if runs_backward and graph.outputs.handles and not self._model.communicates:
            with (
                self._in_backward(),
                uncounted(),
                writes.muted(),
                graph.watched.preserved(),
                graph.state.installed(self.changes, with_opaque=True),
                gradients.at_leaves(lambda leaf, grad: None),
                compat.without_accumulation_hooks(self._model.weights.leaves()),
            ):
                streams.set_states(self._request.stream_device, graph.streams)
                self._run_with_zeros(graph.outputs)
        if is_checked:
            self.check()
            del graph
            self.free_shards()

    def _run_with_zeros(self, outputs: Outputs) -> None:
        """Runs a backward pass that the plain run lacks.

        The script may set up the state for that pass only after the call. So an error that all
        ranks get there does not end the run. An offered call runs whole instead.
        """
        try:
            outputs.loss(outputs.zeros()).backward()
        except Exception as error:
            if self._state.offer or isinstance(error, torch.cuda.OutOfMemoryError):
                raise
            with contextlib.suppress(Error):  # another rank may be in a collective of the pass
                if all(flag for (flag,) in self._group.numbers(True)):
                    return
            raise
        self._group.numbers(False)

    def _has_hooks(self) -> bool:
        """Returns whether the backward pass runs hooks or autograd functions of the model."""
        return self._model.has_backward_code or any(map(_has_backward_hooks, self._request.modules))

    def repeats_model_code(self) -> bool:
        """Returns whether the backward pass may run checkpoints, hooks or autograd functions."""
        return self._runtime in checkpoints.runtimes or self._has_hooks()

    def free_shards(self) -> None:
        """Frees the outputs that no rank has any longer. Each keeps its shard for a lone read."""
        if self.is_split:
            self._runtime.serve_reads()

    # The backward pass

    @contextlib.contextmanager
    def _in_backward(self, dtype: torch.dtype | None = None) -> Iterator[None]:
        surroundings = self._request.surroundings
        with (
            self._running(Phase.BACKWARD),
            surroundings.kernels(),
            default_dtype(dtype or surroundings.dtype),
        ):
            yield

    @contextlib.contextmanager
    def _in_present(
        self, state: TurnState, changes: Changes, keeps_changes: bool
    ) -> Iterator[Edits]:
        """Surrounds a backward pass or a derivative. See Note [Present state].

        With `keeps_changes`, the owner works on the tensors of its script, as in the plain run.
        On exit, the result has what the pass has changed in containers.
        """
        own = self._request.present.latest if self.is_own and keeps_changes else None
        received = changes.edits.tensors
        borrowed = self._borrowed(received)
        if own:
            pairs = zip(received, own.edits.tensors, strict=True)
            received = [x if isinstance(x, SentLate) else original for x, original in pairs]
            changes = changes._replace(edits=changes.edits._replace(tensors=received))
        with state.installed(changes, with_opaque=own is None) as edits:
            yield edits
        if any(isinstance(x, Tensor) and x.grad is not None for x in received):
            raise UnsupportedError(
                "a reentrant checkpoint uses a tensor that needs a gradient, and that was assigned "
                f"after the call at {self._model.line}; pass it to the checkpoint as an argument"
            )
        for write in borrowed.changes():
            if own:
                write.apply(own.edits.tensors)

    def backward(
        self, grads: Grads, only: list[int] | None, random_states: list[Any], is_last: bool
    ) -> tuple[Grads, list[Any], Writes]:
        """Runs the turn's backward pass, and first repeats its forward pass if it has no graph.

        It returns the gradients of the leaves, the owner's random streams, and what it has written.

        The owner's arguments count, except for `is_last`. `only` has the positions of the weights
        that get a gradient, if the script has named them.
        """
        if self._graph_version != self._model.failures.graph_version:
            self._graph = None
            self.check()
        if self._graph is None:
            self.forward(self._request.surroundings.for_repeat().run)
        graph, self._graph = self._graph, None
        assert graph
        self.free_shards()
        request = self._request
        device = request.stream_device
        own = Script(
            only,
            request.weights.frozen_since() if self.is_own else [],
            random_states,
            torch.get_default_dtype(),
            request.inner_outputs.retained(),
            request.present.latest,
            self._model.backward_passes,
        )
        grads, script = self._share(grads, graph, own)
        self.changes = script.changes
        assert script.changes
        for position in script.retained:
            graph.taps[position](functools.partial(self._retain, position))
        loss = graph.outputs.loss(self._scaled(grads, graph))
        del grads
        # FSDP2 would wait for the gradient of an output. A later call may use only stored K/V.
        if compat.is_fsdp(request.module):
            compat.begin_fsdp_backward_at(loss, request.module)

        log = OperandLog() if self.is_split and script.is_checked else None
        with self._in_backward(script.dtype), self._keeping_gradients():
            present = self._in_present(graph.state, script.changes, keeps_changes=True)
            with present as edits, self._dividing(graph.leaves):
                streams.set_states(device, script.streams)
                with (
                    request.weights.freezing(script.frozen),
                    graph.watched.watching(self.is_own) as changed,
                    peak.in_backward(self._peak, self.large if self.is_own else None),
                    operand_log.recording(log),
                ):
                    self._run_backward(loss, graph.leaves, script.only, is_last)
                random_states = streams.get_states(device)
            results, tensors = self._send(None, edits)  # a checkpoint has assigned attributes again
            changed = self._on_owner(changed)
        if self.is_own:
            self.apply(results.unpack(tensors)[1])
        self.check()
        if log:
            log.add_outputs(type(request.module).__name__, [], self._model.line)
            Operands(log, device, self._model.arithmetic, self._first).check(self._group, None)
        sums = self._sum_of_gradients(graph.leaves)
        return sums, random_states, graph.watched.hidden_writes() | changed

    def _send(self, value: object, edits: Edits) -> tuple[Results, list[Tensor]]:
        """Returns results and their tensors, which the owner can unpack without the others."""
        results = Results(self._group, value, edits, owner=self.owner)
        tensors = results.large.hand_over(results.tensors, self._model.run.has_full_graphs)
        results.large.settle(self._model.line)
        return results, tensors

    def _on_owner(self, changed: Writes) -> Writes:
        """Returns the writes with whole tensors. Those to shards are the same on all ranks."""
        roots = {i: x for i, (x, _) in sorted(changed.items())}
        if split := {i: x for i, x in roots.items() if is_split(x)}:
            results, tensors = self._send(split, {})
            roots |= results.unpack(tensors)[0] if self.is_own else {}
        return {i: (full_tensor(roots[i]), x) for i, (_, x) in changed.items() if self.is_own}

    def _retain(self, position: int, grad: Tensor) -> None:
        """Gives the owner's script the gradient of an output, for its `retain_grad()`."""
        if self.is_own:
            scale = self._group.size if self._request.has_float16 else 1  # see `_scaled`
            self._request.inner_outputs.set_gradient(position, grad * scale)

    def _share(self, grads: Grads, graph: Graph, script: Script) -> tuple[Grads, Script]:
        """Returns the owner's `grads` and `script`. For a large output, each gets its shard."""
        sent = None
        if self.is_own:
            pairs = zip(grads, graph.routes, strict=True)
            shared = [True if route and x is not None else x for x, route in pairs]
            sent = pack((shared, script), "a gradient", to_send=True)
        device = self._request.stream_device
        received = broadcast(self._group, self.owner, sent, device, self._transfers.stand_in)
        shared, script = received.unpack()
        for i, route in enumerate(graph.routes):
            if route and shared[i]:
                shared[i] = route.scatter(grads[i] if self.is_own else None)
        return shared, script

    def _keeping_gradients(self) -> contextlib.AbstractContextManager[None]:
        if not self.sums_on_owner:
            return contextlib.nullcontext()
        return local_gradients.summed_on_owner(self._group, self.is_own, self.reached_weights)

    def reached_weights(self) -> list[Tensor]:
        """Returns the model's weights, without those that the called module cannot reach."""
        weights = self._model.weights.leaves()
        if self._request.module not in self._model.layers:
            return weights
        return [
            p for p in weights if not (p.requires_grad and id(p) in self._request.weights.unused)
        ]

    def _scaled(self, grads: Grads, graph: Graph) -> Grads:
        """Gives a shard the group's size times its gradient, as a gather's backward pass does.

        That must not overflow float16, so there all gradients are divided in advance.
        """
        if all(grad is None for grad in grads):
            return graph.outputs.zeros()
        size = self._group.size
        pairs = zip(grads, graph.routes, strict=True)
        if self._request.has_float16:
            return [grad if grad is None or route else grad / size for grad, route in pairs]
        return [grad.mul_(size) if route and grad is not None else grad for grad, route in pairs]

    @contextlib.contextmanager
    def _dividing(self, leaves: list[Tensor]) -> Iterator[None]:
        """Divides each gradient of the block's backward pass by the size of the group."""
        size = self._group.size
        later: contextlib.AbstractContextManager[set[int]] = contextlib.nullcontext(set())
        # Another group may bring the gradients of a whole pass to the same reduction.
        if size == self._model.runtime.everyone.size and not self._request.has_float16:
            later = self._request.fsdp_options.dividing_shards(size)
        with later as ids, gradients.at_leaves(self._divider(leaves, ids)):
            yield

    def _divider(self, leaves: list[Tensor], later: set[int]) -> Callable[[Tensor, Tensor], Tensor]:
        """Returns the function that divides a leaf's gradient, unless its id is in `later`."""
        is_divided = self._request.has_float16
        own = set(map(id, leaves))

        def divide(leaf: Tensor, grad: Tensor) -> Tensor:
            if id(leaf) not in own:
                self._model.weights.add(leaf)
                self._model.reducer.note_gradient(leaf)
            return grad if is_divided or id(leaf) in later else grad / self._group.size

        return divide

    def _run_backward(
        self, loss: Tensor, leaves: list[Tensor], only: list[int] | None, is_last: bool
    ) -> None:
        if only is None:
            reducer = self._model.reducer
            is_last &= not self.sums_on_owner
            if is_last:  # a rank that waits for the average would not join the turn's collectives
                is_last = all(flag for (flag,) in self._group.numbers(reducer.can_end_in(loss)))
            uses_buckets = not (is_last or self.sums_on_owner or reducer.why_no_buckets())
            with reducer.filling_buckets() if uses_buckets else contextlib.nullcontext():
                reducer.backward(loss, is_last)
            return
        weights = self._model.weights.leaves()
        # The script's graph selects among the root's weights.
        if call := self._request.options.fsdp1_call:
            leaves = [*leaves, *call.trainable()]
        torch.autograd.backward(loss, inputs=[*leaves, *(weights[i] for i in only)])

    def _sum_of_gradients(self, leaves: list[Tensor]) -> Grads:
        """Returns the gradient of each argument and attribute, summed over the group."""
        if not leaves:
            return []
        group = self._group
        by_rank = group.numbers(*(x.grad is not None for x in leaves))
        sums: list[Tensor | None] = []
        for x, *has_grad in zip(leaves, *by_rank, strict=True):
            own = x.grad if x.grad is not None else x.new_zeros(()).expand(x.shape)
            sums.append(group.mean(own.detach()) * group.size if any(has_grad) else None)
        pairs = zip(sums, self._request.differentiable, strict=True) if self.is_own else ()
        if any(grad is not None and x is None for grad, x in pairs):
            raise UnsupportedError(
                "inside a reentrant checkpoint, the model uses a tensor that needs a gradient and "
                "that the script has put into an attribute or a variable; pass it as an argument"
            )
        return sums

    def apply(self, edits: Edits) -> None:
        """Makes the changes of the owner's pass to the objects of its script."""
        request = self._request
        for path, edit in sorted(edits.items()):
            target = request.argument_objects.get(path, request.present.target(path))
            if target is not None:
                contents.apply(target, edit)


def _counting_writes() -> contextlib.AbstractContextManager[object]:
    """Returns a block whose new tensors count their writes, also later in inference mode."""
    is_inference = torch.is_inference_mode_enabled()
    return torch.inference_mode(False) if is_inference else contextlib.nullcontext()


def _with_own_nodes(part: Packed) -> Packed:
    return part._replace(tensors=[x.clone() if x.requires_grad else x for x in part.tensors])


def _drops_cache(module: torch.nn.Module, inputs: Inputs) -> bool:
    """Returns whether a model of transformers is called without a request for its KV cache."""
    is_asked = inputs.get("use_cache") or inputs.get("past_key_values") is not None
    return hasattr(module, "config") and not is_asked


def _has_backward_hooks(module: torch.nn.Module) -> bool:
    tables = compat.hook_tables(module)
    return bool(tables["backward"] or tables["backward_pre"])
