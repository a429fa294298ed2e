"""Decides whether a stretch runs in tiles, and which of its outputs come from them.

A stretch is right for any subset of the tokens, so a tile is just a smaller rank.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from torch import Tensor

from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.compiled import tiles
from seqsync.torch._sharded.compiled.nodes import Values
from seqsync.torch._sharded.compiled.stretch import (
    Indices,
    Local,
    ShardedOutput,
    Stretch,
    Tensors,
    Unwrapped,
)
from seqsync.torch._sharded.placement import Placement
from seqsync.torch._sharded.tensor import Sharded


def tile_count(stretch: Stretch, call: SplitCall, operands: Tensors) -> int:
    """Returns the number of this rank's tiles, or 0 if the stretch runs on all tokens at once.

    The largest shard decides between the two. Otherwise the ranks would build different graphs,
    and their checkpoints would repeat different collectives.
    """
    tile_tokens = call.runtime.tile_tokens
    if not tile_tokens or not stretch.for_tiles:
        return 0
    placements = _placements(stretch, call, operands)
    samples = _tokens_per_index(stretch, operands)
    if samples * max(max(x.layout.counts) for x in placements) <= tile_tokens:
        return 0
    indices = max(x.count for x in placements)
    return tiles.count_for(indices, max(1, tile_tokens // samples))


def _placements(stretch: Stretch, call: SplitCall, operands: Tensors) -> list[Placement]:
    assert stretch.for_tiles
    placements = []
    for argument, axis in zip(stretch.arguments, stretch.for_tiles.axes, strict=True):
        if isinstance(argument, Indices):
            placements.append(argument.placement.find(call, operands))
        elif isinstance(argument, Local) and axis is not None:
            placements.append(operands[argument.operand].placement)
    return placements


def _tokens_per_index(stretch: Stretch, operands: Tensors) -> int:
    """Returns the number of samples, if only the other axis of [samples, tokens] is split.

    It is the first other axis of the widest operand, of which [samples, tokens, features] says more
    than [samples, heads, tokens, features].
    """
    assert stretch.for_tiles
    candidates = [(0, 0, 1)]
    for argument, axis in zip(stretch.arguments, stretch.for_tiles.axes, strict=True):
        if isinstance(argument, Local) and axis is not None:
            x = operands[argument.operand]
            others = [size for each, size in enumerate(x.local.shape) if each != axis]
            has_samples = len(others) > 1 and len(x.placement.shape) == 1
            candidates.append((math.prod(others), -len(others), others[0] if has_samples else 1))
    _, _, samples = max(candidates)
    return max(1, samples)


def compute(
    stretch: Stretch, call: SplitCall, operands: Tensors, arguments: Sequence[Tensor], count: int
) -> list[Tensor | None]:
    """Returns the plain outputs. Those that are split views of other tensors are None."""
    for_tiles = stretch.for_tiles
    assert for_tiles and stretch.compiled
    views = {view.view - len(operands) for view in stretch.views}
    results = []
    whole = []
    for position, output in enumerate(stretch.outputs):
        if not isinstance(output, ShardedOutput) or output.placement is None:
            whole.append(position)
        elif position not in views:
            length = output.placement.find(call, operands).count
            requires_grad = for_tiles.requires_grad[position]
            results.append(tiles.TiledResult(position, output.axes[-1], length, requires_grad))

    outputs: list[Tensor | None] = [None] * len(stretch.outputs)
    if whole:  # they depend on no token, and may have to share the memory of an operand
        pairs = zip(arguments, for_tiles.axes, strict=True)
        empty = [x if axis is None else x.detach().narrow(axis, 0, 0) for x, axis in pairs]
        found = for_tiles.uncompiled(*empty)
        for position in whole:
            outputs[position] = found[position]
    tiling = tiles.Tiling(stretch.compiled, for_tiles.axes, results, count)
    for result, y in zip(results, tiles.run(tiling, arguments), strict=True):
        outputs[result.position] = y
    return outputs


def largest_result(stretch: Stretch, call: SplitCall, values: Values) -> int:
    """Returns the elements, on all ranks, of the largest result that is longer than a tile."""
    sizes = [0]
    for node, _ in stretch.results:
        x = values[node]
        if not isinstance(x, Unwrapped | Sharded) or x.placement is None:
            continue
        if max(x.placement.layout.counts) > (call.runtime.tile_tokens or 0):
            axes = x.output.axes if isinstance(x, Unwrapped) else x.axes
            others = (size for axis, size in enumerate(x.local.shape) if axis not in axes)
            sizes.append(math.prod(others) * x.placement.total)
    return max(sizes)
