"""Finds a stretch, by running the nodes of a graph on stand-ins until one of them raises.

Lengths that vary are symbols meanwhile. Whenever a rule compares one, that becomes a condition of
the stretch, and every later length that satisfies the conditions needs no further rehearsal.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx

from seqsync._patching import patched
from seqsync.torch._internals import compat, symbolic
from seqsync.torch._internals.symbolic import NotLocal
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.compiled import keys, writes
from seqsync.torch._sharded.compiled.functions import Compiler, function_of
from seqsync.torch._sharded.compiled.nodes import RUNS_ALONE, Values, is_added, run_node
from seqsync.torch._sharded.compiled.recorder import Recorder
from seqsync.torch._sharded.compiled.stand_ins import ScopeStandIn, StandIns
from seqsync.torch._sharded.compiled.stretch import (
    Argument,
    ForTiles,
    Indices,
    Local,
    PlainOutput,
    ShardedOutput,
    Slot,
    Stretch,
    View,
)
from seqsync.torch._sharded.operators import each_tensor, tensors_in
from seqsync.torch._sharded.reporting.activations import measuring
from seqsync.torch._sharded.rules.float8 import is_float8
from seqsync.torch._sharded.semantics import foreign, views
from seqsync.torch._sharded.tensor import Sharded, current, is_split


class Rehearsed(NamedTuple):
    """A stretch for all lengths that satisfy `conditions`."""

    stretch: Stretch
    conditions: symbolic.Conditions

    def bound(self, call: SplitCall, values: Values) -> Stretch | None:
        """Returns the stretch for the sizes of `values`, if it fits them."""
        description = keys.OperandKinds(call, map(values.__getitem__, self.stretch.inputs))
        bindings = self.conditions.bind(description.numbers)
        return None if bindings is None else self.stretch.bound(bindings)


@compat.unrecorded
def rehearse(
    call: SplitCall,
    nodes: Sequence[fx.Node],
    start: int,
    values: Values,
    examples: Values,
    compiler: Compiler | None,
) -> Rehearsed:
    """Returns the longest stretch that begins at `nodes[start]`. It may be empty."""
    end = start
    while end < len(nodes) and RUNS_ALONE not in nodes[end].meta:
        end += 1
    reason = nodes[end].meta[RUNS_ALONE] if end < len(nodes) else None

    # An operator that fails leaves half of its work behind, so those before it are run again.
    while True:
        rehearsal = _Rehearsal(call, values, examples)
        with rehearsal.running():
            failure = rehearsal.run(nodes[start:end])
        if failure is not None:
            end = start + len(rehearsal.done)
            reason = failure
        elif (reader := writes.first_reader(nodes, start, end, examples)) is not None:
            end = reader
            reason = "reads a tensor that is overwritten later"
        elif view := rehearsal.view_of_guarded():
            end = nodes.index(view)
            reason = "gives a view that outlives the part"
        else:
            found = rehearsal.finish(Stretch(end, reason), compiler)
            if writes.overwrites(nodes[end:], found.stretch.inputs, examples):
                return found._replace(stretch=found.stretch._replace(for_tiles=None))
            return found


class _Rehearsal:
    def __init__(self, call: SplitCall, real: Values, examples: Values) -> None:
        self.done: Values = {}
        self._inputs: Values = {}
        self._real = real
        self._examples = examples
        self._recorder = Recorder()
        self._stand_ins = StandIns(call, self._recorder, _device_of(real))

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Puts the stand-ins in place, and hides the rehearsal from checkpoints and reports."""
        grad_enabled = torch.is_grad_enabled()
        with (
            patched(running, "call", self._stand_ins.call),
            patched(running, "scope", running.scope and ScopeStandIn(running.scope)),
            patched(measuring, "current", None),
            torch.inference_mode(False),  # whose tensors do not count writes
            torch.set_grad_enabled(grad_enabled),
            torch.autograd.graph.saved_tensors_hooks(lambda _: None, lambda x: x),
            self._stand_ins.sizes.faking(),
            self._recorder,
        ):
            yield

    def run(self, nodes: Sequence[fx.Node]) -> str | None:
        """Runs `nodes`. If one of them cannot be part of the stretch, it returns the reason."""
        try:
            for node in nodes:
                self._stand_ins.call.result_is_added = is_added(node)
                result = run_node(node, self._value_of)
                self._check(result)
                self.done[node] = result
        except NotLocal as reason:
            return str(reason)
        except Exception as error:  # if the script is at fault, the real operator raises it again
            return f"needs real tensors or sizes ({type(error).__name__})"
        return None

    def _value_of(self, node: fx.Node) -> Any:
        if node in self.done:
            return self.done[node]
        if node not in self._inputs:
            _refuse_float8(self._real[node])
            self._inputs[node] = self._stand_ins.make(self._real[node], self._examples.get(node))
        return self._inputs[node]

    def _check(self, result: object) -> None:
        _refuse_float8(result)
        if self._recorder.has_written_input():  # of which the script may have views
            raise NotLocal("writes to a tensor from before the part")
        if self._stand_ins.sizes.has_fixed_symbol():
            raise NotLocal("would be compiled again for each length")
        for y in compat.tree_leaves(result):
            if type(y) is Sharded and keys.why_opaque(self._stand_ins.call, y):
                raise NotLocal("defers its result")
            if symbolic.is_unknown(y):
                raise NotLocal("gives a number that differs between the ranks")
            if isinstance(y, Tensor):
                self._recorder.require(y.local if type(y) is Sharded else y)

    def _results(self) -> Values:
        """Returns the values that later nodes use."""
        return {node: y for node, y in self.done.items() if node.users.keys() - self.done.keys()}

    def view_of_guarded(self) -> fx.Node | None:
        """Finds a result that is a view of an operand which `foreign.guard` may have to copy."""
        if not torch.is_grad_enabled():
            return None
        guarded = [
            x for x in self._stand_ins.operands if type(x) is not Sharded and x.requires_grad
        ]
        for node, result in self._results().items():
            for y in tensors_in([result], []):
                local = y.local if type(y) is Sharded else y
                if id(y) not in map(id, guarded) and writes.shares_memory(local, guarded):
                    return node
        return None

    def finish(self, stretch: Stretch, compiler: Compiler | None) -> Rehearsed:
        """Fills in `stretch`."""
        results = self._results()
        operands = self._stand_ins.operands
        tensors = {id(x): x for x in tensors_in(results.values(), list(operands))}
        with self.running():
            linked = _linked_views(tensors)
        tensors.update({id(root): root for root in map(views.root_of, linked)})
        positions = {key: position for position, key in enumerate(tensors)}
        outputs = list(tensors.values())[len(operands) :]

        def position_of(x: Tensor) -> int:
            return positions[id(x)]

        recorder = self._recorder
        plain_outputs = [y.local if type(y) is Sharded else y for y in outputs]
        module = recorder.finish(plain_outputs)
        stretch = stretch._replace(
            inputs=list(self._inputs),
            compiled=function_of(module, recorder, compiler),
            arguments=[x.argument for x in recorder.used],
            outputs=list(map(_describe_output, outputs)),
            views=[_describe_view(view, position_of) for view in linked],
            results=list(each_tensor(results, lambda x: Slot(position_of(x))).items()),
            flops=list(self._stand_ins.call.flops.items()),
            operators=recorder.operators,
            for_tiles=self._for_tiles(module, plain_outputs),
        )
        return Rehearsed(stretch, self._stand_ins.sizes.conditions(self._stand_ins.numbers))

    def _for_tiles(self, module: fx.GraphModule, outputs: list[Tensor]) -> ForTiles | None:
        """Tiles of a single operator, such as the sum of a residual, would only cost."""
        if not self._recorder.has_split_intermediates(outputs):
            return None
        axes = [_token_axis(x.argument, self._stand_ins.operands) for x in self._recorder.used]
        return ForTiles(axes, [y.requires_grad for y in outputs], module.forward)


def _refuse_float8(value: object) -> None:
    """A stretch would round this rank's gradient to float8, and not that of one process."""
    for x in tensors_in([value], []):
        if is_float8(x.dtype) and x.requires_grad and torch.is_grad_enabled():
            raise NotLocal("rounds its gradient to float8")


def _token_axis(argument: Argument, operands: Sequence[Tensor]) -> int | None:
    if isinstance(argument, Indices):
        return 0
    if isinstance(argument, Local) and is_split(x := operands[argument.operand]):
        return x.axes[-1]
    return None


def _linked_views(tensors: dict[int, Tensor]) -> list[Sharded]:
    """Returns the views in `tensors` that share their memory with another one of them."""
    linked = []
    for x in tensors.values():
        if type(x) is not Sharded or not current(x).steps:
            continue
        if sum(id(member) in tensors for member in views.members(x)) > 1:
            linked.append(x)
    return linked


def _describe_view(view: Sharded, position_of: Callable[[Tensor], int]) -> View:
    return View(position_of(view), position_of(views.root_of(view)), view.steps, view.base is None)


def _describe_output(y: Tensor) -> ShardedOutput | PlainOutput:
    if type(y) is not Sharded:
        return PlainOutput(foreign.is_exposed(y))
    placement: Any = y.placement
    return ShardedOutput(y.axes, placement and placement.source, y.strides)


def _device_of(values: Values) -> torch.device:
    devices = (x.device for x in tensors_in(values.values(), []))
    return next((x for x in devices if x.type != "cpu"), torch.device("cpu"))
