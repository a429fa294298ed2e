"""Keeps long Python loops out of the graphs that are captured only for tiles.

    for i in range(tokens // 64):       # as in linear attention without its kernel
        state = state * decay[:, i] + update[:, i]

Dynamo would unroll this loop, and do so again for each length. Capturing an operator takes far
longer than running it, and tiles gain nothing in a loop over the tokens. So the function with such
a loop runs uncaptured. So do its callers, each of which Dynamo would trace up to the loop again.
What they call besides, such as the layer's MLP, gets graphs of its own.

A loop over modules is unrolled, since the size of the model bounds it.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import torch

from seqsync.torch._internals import dynamo

_REPEATED_NODES_MAX = 48  # of one loop, from the iterations that read no new weight or input
_REASON = "it runs a long Python loop, which would take too long to capture"


@dataclasses.dataclass
class _Loop:
    """The size of the graph after the latest iteration of a loop."""

    nodes: int
    inputs: int
    repeated_nodes: int = 0


def loop_limit() -> list[tuple[object, str, dynamo.Function]]:
    """Returns a method that traces one instruction as Dynamo's does, and ends a long loop."""
    translator = torch._dynamo.symbolic_convert.InstructionTranslatorBase
    step = translator.step

    def step_unless_long(frame: Any) -> Any:
        before = frame.instruction_pointer
        goes_on = step(frame)
        has_jumped_back = goes_on and frame.instruction_pointer < before
        if has_jumped_back and dynamo.is_for_tiles(frame.output):
            if _count_iteration(frame) > _REPEATED_NODES_MAX:
                dynamo.leave_uncaptured(frame, _REASON)
        return goes_on

    return [(translator, "step", step_unless_long)]


def _count_iteration(frame: Any) -> int:
    """Returns the repeated nodes so far of the loop to whose start `frame` has just jumped."""
    nodes = len(frame.output.graph.nodes)
    inputs = len(frame.output.input_source_to_sizes_strides)
    loops = vars(frame).setdefault("seqsync_loops", {})
    loop: _Loop = loops.setdefault(frame.instruction_pointer, _Loop(nodes, inputs))
    if inputs == loop.inputs:
        loop.repeated_nodes += nodes - loop.nodes
    loop.nodes = nodes
    loop.inputs = inputs
    return loop.repeated_nodes
