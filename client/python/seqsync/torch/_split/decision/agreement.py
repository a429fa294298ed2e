"""Step 3: decides from the summaries of all ranks which calls need a turn.

Each rank has the same summaries, and so comes to the same decision.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from seqsync.torch._models.call.cost import Cost
from seqsync.torch._split.decision.fitting import USABLE
from seqsync.torch._split.decision.reasons import Reason

ALL_FREE = 1_000_000  # stands for all of a rank's free memory, since ranks exchange integers


class Peaks(NamedTuple):
    """Holds the predicted peaks of a step, in parts of `ALL_FREE`.

    They are 0 unless the call's route follows from a prediction, so SEQSYNC_SPLIT_ABOVE stands.

    A whole call frees its activations while its gradients appear, and so does the first turn. But
    unless DDP's buckets hold them, each later turn runs beside all gradients. It may then need more
    than the whole call.
    """

    whole: int = 0
    first_turn: int = 0
    later_turn: int = 0


class Summary(NamedTuple):
    """Holds the numbers that a rank tells the others of its call."""

    obstacle: int = 0  # the `Inside` of an obstacle that this rank knows
    size: int = 0  # of its arguments in bytes, or 0 if it is not worth a turn
    kind: int = 0  # a checksum of what must be equal on all ranks
    expects_wait: bool = False
    needs_own_gradients: bool = False
    has_skipped_weights: bool = False  # whose gradients DDP does not average
    bypasses_ddp: bool = False
    has_mixed_gradients: bool = False
    fits_whole: bool = False  # This and the next five are from its `Fit`.
    is_tight: bool = False
    is_unmeasured: bool = False
    defers_logits: bool = False
    may_fail: bool = False
    least_ranks: int = 0
    has_result: bool = False  # it has already run whole
    was_too_large: bool = False  # it has run whole, and out of memory
    will_average: bool = False  # in its backward pass, since it is outside `no_sync`
    later_batches: int = 0  # of its optimizer step, if a trainer has loaded them
    may_run_alone: bool = False  # It fits or is short, so it needs no partner.
    is_hidden: bool = False  # The rest of the step evens it out, so it gains nothing from a turn.
    later_calls: int = 0  # that need no meeting. See Note [Looking ahead] in prediction/ahead.py.
    wait_ns: int = 0  # in the meetings of its last step. It serves only the log.
    peaks: Peaks = Peaks()
    cost: Cost = Cost()  # for turns for balance; it is 0 unless its `Fit` allows those

    def numbers(self) -> list[int]:
        *single, peaks, cost = self
        return [*single, *peaks, *cost]

    @classmethod
    def of(cls, numbers: Sequence[int]) -> Summary:
        rest = iter(numbers)
        single = [next(rest) for _ in cls._fields[:-2]]
        peaks = Peaks(*(next(rest) for _ in Peaks._fields))
        return cls._make([*single, peaks, Cost(*rest)])

    @property
    def length(self) -> tuple[int, int]:
        """Orders the turns. The longest comes first, while there are no gradients yet."""
        return self.cost.flops, self.size


class CommonCall(NamedTuple):
    """Describes the call that all ranks have made."""

    group_size: int  # of the largest group. With sharded weights, several groups meet.
    has_gradients: bool = True
    has_had_turns: bool = True
    has_sharded_experts: bool = False


class Question(NamedTuple):
    """Holds what the daemon plans with. A call that does not fit whole always gets a turn."""

    costs: Sequence[Cost]
    fits_whole: Sequence[bool]
    least_ranks: int = 0  # of the smaller groups that it may choose, or 0 for none


def why_no_plan(summaries: Sequence[Summary]) -> Reason | None:
    if any(x.obstacle for x in summaries):
        return Reason.OTHER_RANK
    if not any(x.size for x in summaries):
        return Reason.NO_LONG_INPUT
    return Reason.DIFFERENT_CALLS if len({x.kind for x in summaries}) > 1 else None


def why_no_turn_helps(summaries: Sequence[Summary], group_size: int) -> Reason | None:
    """Returns why all calls run whole, although some would not fit beside the gradients."""
    if all(x.fits_whole for x in summaries):
        return None
    if any(x.is_tight or not (x.peaks.whole or x.fits_whole) for x in summaries):
        return None
    in_turns = 0
    for start in range(0, len(summaries), group_size):
        group = summaries[start : start + group_size]
        first, *later = sorted(group, key=lambda x: x.length, reverse=True)
        in_turns = max(in_turns, first.peaks.first_turn, *(x.peaks.later_turn for x in later))
    # Only a whole step in turns shows the memory of the script's loss.
    if any(x.is_unmeasured for x in summaries) and in_turns <= USABLE * ALL_FREE:
        return None
    whole = max(x.peaks.whole for x in summaries)
    if whole <= USABLE * ALL_FREE:
        return Reason.FITS_AS_PLAIN
    return Reason.NO_SAVING if whole <= in_turns else None


def ranks_without_daemon(summaries: Sequence[Summary], call: CommonCall) -> list[int] | None:
    """Returns the number of ranks for each call, or None if the daemon has a choice.

    With 1, a call runs whole. With 0, it has already run.
    """
    # After one call has run out of memory, the predictions for the others are not trusted.
    if any(x.has_result or x.was_too_large for x in summaries):
        return [0 if x.has_result else call.group_size for x in summaries]
    if any(x.is_tight for x in summaries):
        return [call.group_size] * len(summaries)
    if why_no_turn_helps(summaries, call.group_size):
        return [1] * len(summaries)
    # Calls without gradients gain too little from turns for balance.
    may_gain = call.has_gradients and any(x.cost.flops and not x.is_hidden for x in summaries)
    if all(x.fits_whole for x in summaries) and not may_gain:
        return [1] * len(summaries)
    return None


def first_question(summaries: Sequence[Summary], call: CommonCall) -> Question:
    fits_whole = [bool(x.fits_whole) for x in summaries]
    if call.has_sharded_experts:  # They would count the tokens of a rank that only goes along.
        return Question([Cost()] * len(summaries), [all(fits_whole)] * len(summaries))
    least = max(x.least_ranks for x in summaries)
    return Question([x.cost for x in summaries], fits_whole, least * (least < call.group_size))


def second_question(
    summaries: Sequence[Summary], call: CommonCall, ranks: Sequence[int]
) -> Question | None:
    """Returns None unless the daemon's `ranks` mix turns with calls that must not run whole."""
    if call.has_sharded_experts or max(ranks) == 1 or min(ranks) == call.group_size:
        return None
    costs = [x.cost for x in summaries]
    if not call.has_had_turns:  # Its first turns may show an obstacle, so all get one.
        return Question(costs, [False] * len(costs))
    if any(x.may_fail for x in summaries):  # Beside turns, a whole call gets no second attempt.
        return Question(costs, [bool(x.fits_whole and not x.may_fail) for x in summaries])
    return None


def are_at_one_batch(summaries: Sequence[Summary]) -> bool:
    """Returns whether the calls belong to the same micro-batch, counted from the step's end."""
    return len({x.later_batches for x in summaries}) == 1


def ranks_behind(summaries: Sequence[Summary]) -> list[int]:
    """Returns the ranks that run their call whole, while the others wait for their next one.

    They make an extra call, or have an extra micro-batch. If it took the place of a common call,
    the last call of their step would find no partner, however long it is.
    """
    most = max(x.later_batches for x in summaries)
    behind = [rank for rank, x in enumerate(summaries) if x.later_batches == most]
    if are_at_one_batch(summaries) or any(x.obstacle for x in summaries):
        return []
    return behind if all(summaries[rank].may_run_alone for rank in behind) else []


def meetings_to_skip(summaries: Sequence[Summary]) -> int:
    """Returns how many of the next batches run whole on all ranks, without a meeting."""
    if not all(x.fits_whole for x in summaries):  # Its turn may change the predictions.
        return 0
    return min(x.later_calls for x in summaries) if are_at_one_batch(summaries) else 0
