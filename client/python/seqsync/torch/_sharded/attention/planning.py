"""Has the daemon plan a mask, and translates its plan to the tokens of the batch.

    sequences, _ = find_sequences(call, keys, computed)
    planned, ranks = plan(call, sequences, samples * tokens, "auto")

Every rank does this for the whole batch, so it works on ranges of tokens.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from seqsync.torch._core.call import Planned
from seqsync.torch._plan.mask import Mask
from seqsync.torch._plan.runs import Runs, as_array, offsets_of
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.attention import masks, scores
from seqsync.torch._sharded.attention.documents import (
    Sequences,
    mask_of,
    shifts_of,
    without,
)
from seqsync.torch._sharded.attention.masks import DocumentKeys, Keys
from seqsync.torch._sharded.call import NeedsPadding, SplitCall
from seqsync.torch._sharded.placement import NOBODY, Basis, Placement, Split
from seqsync.torch._sharded.tensor import (
    SplitTensor,
    simplest,
    split_of,
)
from seqsync.torch._transport.layout import Layout

# Axes of [samples, heads, tokens, head_dim].
SAMPLES = 0
HEADS = 1
TOKENS = 2
HEAD_DIM = 3
TOKEN_AXES = SAMPLES, TOKENS  # together they number the tokens of the batch

_SEQUENCE_BYTES = 64  # in the lists of `Sequences`, and in the key of their table
_AREA_BYTES = 200


class PlannedAttention(NamedTuple):
    """A plan, and how the tokens of a batch get there and back."""

    planned: Planned
    layout: Layout  # of the rows of the flattened batch, in the order of the step
    source: Layout  # of the operands
    target: Layout  # of the result
    result_split: Split
    pairs: int  # of a query and a key that it sees, roughly
    padded: scores.PaddedRows | None  # if the planned mask does not hide the padding


def operand_dtype(q: Tensor) -> torch.dtype:
    """Returns the type in which attention gets its operands."""
    if q.dtype != torch.float64 and torch.is_autocast_enabled(q.device.type):
        return torch.get_autocast_dtype(q.device.type)
    return q.dtype


def find_sequences(call: SplitCall, keys: Keys, computed: Runs) -> tuple[Sequences | None, bool]:
    """Returns the sequences of the batch, if there are any, and whether their masks hide padding.

    `computed` is 0 for skipped padding.
    """
    if not isinstance(keys, DocumentKeys):
        return _sequences_of_tables(keys, computed)
    documents = keys.documents.expand(computed.total // keys.tokens)

    def find() -> tuple[Sequences | None, bool]:
        sequences = documents.sequences(computed, keys.gives_zeros)
        hides_padding = True
        if sequences is None:
            sequences, hides_padding = _sequences_of_tables(keys, computed)
        meter = call.runtime.tables.meter
        meter.add(documents.starts.nbytes + documents.valid.nbytes + computed.nbytes)
        if sequences is not None:
            meter.add(sequences.shifts.nbytes + _SEQUENCE_BYTES * len(sequences.lengths))
            meter.add(_AREA_BYTES * sum(len(mask.areas) for mask in sequences.masks))
        return sequences, hides_padding

    return call.table(("sequences", documents.key, computed.key, keys.gives_zeros), find)


def _sequences_of_tables(keys: Keys, computed: Runs) -> tuple[Sequences | None, bool]:
    """Finds irregular masks too, with many passes over all tokens."""
    is_computed = mask_of(computed, keys.tokens)
    sequences = masks.sequences(keys, is_computed)
    if sequences is not None:
        return sequences, True
    return masks.sequences_with_padding(keys, is_computed), False


def plan(call: SplitCall, sequences: Sequences, total: int, strategy: str) -> tuple[Planned, Runs]:
    """Returns the step for `sequences`, and the rank in it of the batch's `total` tokens."""
    planned = call.plan(sequences.lengths, sequences.masks, strategy)
    return planned, _in_batch(planned.layout, sequences.shifts, total).owners


def _in_batch(layout: Layout, shifts: Runs, total: int) -> Layout:
    """Returns the `layout` of a step with the indices that its tokens have in the batch."""
    holders, first, lengths = layout.ranges
    pieces = shifts.cut(first, lengths)
    shifted = pieces.first + pieces.values
    return Layout.of_ranges(layout.group, holders[pieces.ranges], shifted, pieces.lengths, total)


def plan_attention(
    call: SplitCall, keys: Keys, q: SplitTensor, any_order: bool
) -> PlannedAttention | None:
    """Plans attention for queries that are split as `q` is, or returns None if it cannot.

    With `any_order`, nothing but the mask depends on the order of a sequence's tokens.
    """
    samples, _, tokens, _ = q.shape
    shape = samples, tokens
    if math.isfinite(keys.margin) and _can_do_without_plan(call, q):
        return None  # a plan would wait for the GPU in each layer, to bound the scores
    source = moves.widen(call, split_of(q), TOKEN_AXES, q.shape)
    computed = Runs(source.runs.values != NOBODY, source.runs.lengths)
    sees_skipped_padding = without(keys.valid_flags(samples), computed).values.any()
    if sees_skipped_padding:
        if call.can_restart:
            raise NeedsPadding("attention")
        return None
    sequences, hides_padding = find_sequences(call, keys, computed)
    if sequences is None:
        return None

    places_samples = _places_samples(call, q)
    is_causal = _is_causal(sequences)
    strategy = _strategy(sequences, samples, places_samples, is_causal)
    planned, planned_ranks = plan(call, sequences, computed.total, strategy)

    may_follow_plan = _may_follow_plan(q.placement, planned_ranks)
    follows_samples = places_samples and may_follow_plan
    shifts = sequences.shifts
    if any_order and not follows_samples and _is_unmasked(planned, sequences):
        shifts = renumbered(sequences, source.runs, planned_ranks)
    layout = _in_batch(planned.layout, shifts, computed.total)

    # The rows would move to the plan and back in every layer. So where the model can follow, the
    # result stays where the plan has it.
    result_split = split_of(q)
    if may_follow_plan:
        planned_split = _planned_split(call, layout.owners, _basis(q, is_causal), shape)
        if follows_samples or _should_follow(q, planned_split, is_causal):
            result_split = planned_split

    padded = None if hides_padding else _padded_rows(keys, shape, layout.local_indices)
    pairs = keys.pairs(samples)
    target = moves.widen(call, result_split, TOKEN_AXES, q.shape).layout
    return PlannedAttention(planned, layout, source.layout, target, result_split, pairs, padded)


def _can_do_without_plan(call: SplitCall, q: SplitTensor) -> bool:
    """Returns whether the ranks are GPUs of one node, and can each take some heads."""
    if q.device.type != "cuda" or q.shape[HEADS] < call.group.size:
        return False
    return len(set(call.runtime.jobs.current.hardware(call.group).nodes)) == 1


def _places_samples(call: SplitCall, q: Tensor) -> bool:
    """Returns whether the planner places each sample freely, as on GPUs or across a network."""
    if q.shape[SAMPLES] <= 1:
        return False
    return call.group.transport.serves(q.device) or call.runtime.jobs.has_link


def _is_causal(sequences: Sequences) -> bool:
    return any(mask == Mask.causal() or mask.causal_areas for mask in sequences.masks)


def _is_unmasked(planned: Planned, sequences: Sequences) -> bool:
    """Returns whether every query sees all keys of its sequence."""
    full = Mask.full()
    return all((planned.mask or mask) == full for mask in sequences.masks)


def _strategy(sequences: Sequences, samples: int, places_samples: bool, is_causal: bool) -> str:
    """Returns the name of the strategy by which the planner deals the tokens to the ranks."""
    is_packed = len(sequences.lengths) > samples
    if is_packed or places_samples:
        return "auto"
    if is_causal or samples > 1:
        return "zigzag"
    return "contiguous"


def _may_follow_plan(placement: Placement, planned_ranks: Runs) -> bool:
    """Returns whether the result may have the plan's placement instead of that of the queries."""
    if placement.planned or placement.skips_padding:
        return False
    return NOBODY not in planned_ranks.values


def _should_follow(q: SplitTensor, planned: Split, is_causal: bool) -> bool:
    """Returns whether the model gains by a plan that does not place each sample freely."""
    if planned.axes != (TOKENS,):
        return False
    if is_causal:
        return True
    # Several samples may be the frames of a video, whose next layer attends across them.
    return q.shape[SAMPLES] == 1 and planned.placement.runs.key != q.placement.runs.key


def _basis(q: SplitTensor, is_causal: bool) -> Basis:
    """After a concatenation of streams, each rank has a range of each."""
    is_joint = not is_causal and q.axes == (TOKENS,) and not q.placement.is_sorted
    return Basis.JOINT_PLAN if is_joint else Basis.PLAN


def _planned_split(call: SplitCall, ranks: Runs, basis: Basis, shape: tuple[int, int]) -> Split:
    """Returns the plan's placement as a split, along one axis if that alone decides the rank."""
    deciding, placement = simplest(call, call.placement(ranks, basis, shape))
    if deciding is None:
        return Split(TOKEN_AXES, placement)
    return Split((TOKEN_AXES[deciding],), placement)


def renumbered(sequences: Sequences, source_ranks: Runs, planned_ranks: Runs) -> Runs:
    """Returns `sequences.shifts`, reordered in each sequence so that the fewest change rank."""
    lengths = as_array(sequences.lengths)
    parts = sequences.shifts.cut(offsets_of(lengths), lengths)
    source = source_ranks.cut(parts.first + parts.values, parts.lengths)
    planned = planned_ranks.cut(parts.first + parts.values, parts.lengths)

    # Sorted by sequence and then by rank, the tokens of both sides are matched one to one.
    source_order = np.lexsort((source.values, parts.ranges[source.ranges]))
    planned_order = np.lexsort((planned.values, parts.ranges[planned.ranges]))
    sorted_source = shifts_of(source.first[source_order], source.lengths[source_order])
    sorted_position = np.empty_like(planned.first)
    sorted_position[planned_order] = offsets_of(planned.lengths[planned_order])
    matched = sorted_source.cut(sorted_position, planned.lengths)
    return shifts_of(matched.first + matched.values, matched.lengths)


def _padded_rows(keys: Keys, shape: tuple[int, int], local_rows: Tensor) -> scores.PaddedRows:
    samples, _ = shape
    is_padding = ~keys.valid.expand(shape).reshape(-1, 1, 1)
    has_keys = keys.has_any(samples).reshape(-1, 1, 1)
    return scores.PaddedRows(is_padding[local_rows], has_keys[local_rows])
