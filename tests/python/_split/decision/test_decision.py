"""The decision between a whole call and a turn, as tables of facts. No rank runs here."""

import ast
import math

import pytest
from support.sources import SOURCES

from seqsync.torch._models.call.cost import Cost
from seqsync.torch._split.decision import agreement, fitting, joining
from seqsync.torch._split.decision.agreement import ALL_FREE, CommonCall, Peaks, Question, Summary
from seqsync.torch._split.decision.fitting import (
    BatchFacts,
    Fit,
    GpuUse,
    Prediction,
    Room,
    WholeNeed,
)
from seqsync.torch._split.decision.joining import Callee, Offer, Place, TrainingFacts
from seqsync.torch._split.decision.reasons import Reason
from seqsync.torch._split.prediction.ahead import Ahead

IN_TRAINER = Place(in_trainer=True)
REENTRANT = Place(in_reentrant_checkpoint=True)
IN_EVAL_MODE = TrainingFacts(in_eval_mode=True)
FROZEN = TrainingFacts(has_trainable_weights=False)
HAS_TRAINED = IN_EVAL_MODE._replace(trained_anyway=frozenset([Reason.EVAL_MODE]))
UNWRAPPED = TrainingFacts(needs_wrapper=False, goes_through_wrapper=False)


@pytest.mark.parametrize(
    "place, callee, training, reason",
    [
        (Place(), Callee(), TrainingFacts(), Reason.TRAINS),
        (Place(in_transform=True), Callee(), TrainingFacts(), Reason.IN_TRANSFORM),
        (Place(), Callee(is_refused=True), None, Reason.WRAPPER),
        (Place(), Callee(), None, Reason.NO_GRADIENTS),
        (Place(), Callee(is_found=True), TrainingFacts(), Reason.NO_WRAPPER),
        (Place(), Callee(is_layer=True), TrainingFacts(), Reason.NO_WRAPPER),
        (Place(in_backward=True), Callee(), TrainingFacts(), Reason.IN_BACKWARD),
        (Place(), Callee(), TrainingFacts(goes_through_wrapper=False), Reason.BYPASSES_WRAPPER),
        (IN_TRAINER, Callee(), UNWRAPPED, Reason.BESIDE_TRAINER),
        (IN_TRAINER, Callee(), UNWRAPPED._replace(is_sharded=True), Reason.TRAINS),
        (Place(), Callee(), FROZEN, Reason.FROZEN),
        (Place(), Callee(), FROZEN._replace(input_needs_gradient=True), Reason.TRAINS),
        (Place(), Callee(), IN_EVAL_MODE, Reason.EVAL_MODE),
        (Place(), Callee(), HAS_TRAINED, Reason.HAS_TRAINED),
        (IN_TRAINER, Callee(), HAS_TRAINED, Reason.EVAL_MODE),
        (IN_TRAINER, Callee(), IN_EVAL_MODE._replace(is_trainers_model=True), Reason.TRAINS),
        (Place(is_trainer_step=True), Callee(), TrainingFacts(), Reason.TRAINER_STEP),
        (Place(in_checkpoint=True), Callee(), TrainingFacts(), Reason.CHECKPOINTED),
    ],
)
def test_whether_the_ranks_meet(place, callee, training, reason):
    assert joining.route_of_call(place, callee, training) is reason


SHARDED = Offer(can_restart=False)


@pytest.mark.parametrize(
    "place, callee, offer, reason",
    [
        (Place(), Callee(), Offer(), Reason.MAY_BE_LONG),
        (Place(), Callee(), Offer(why_impossible=Reason.OTHER_THREAD), Reason.OTHER_THREAD),
        (Place(), Callee(), Offer(why_not_long=Reason.HAS_CACHE), Reason.HAS_CACHE),
        (Place(is_trainer_step=True), Callee(), Offer(), Reason.TRAINER_STEP),
        (Place(in_checkpoint=True), Callee(), Offer(), Reason.CHECKPOINTED),
        (REENTRANT, Callee(), Offer(), Reason.MAY_BE_LONG),
        (REENTRANT, Callee(is_root=False), Offer(), Reason.CHECKPOINTED),
        (REENTRANT, Callee(), SHARDED, Reason.CHECKPOINTED),
        (Place(), Callee(), SHARDED, Reason.NEEDS_VARIABLE),
        (Place(), Callee(), SHARDED._replace(splits_all_calls=True), Reason.MAY_BE_LONG),
        (Place(), Callee(), SHARDED._replace(may_train_sharded=True), Reason.MAY_BE_LONG),
        (IN_TRAINER, Callee(is_found=True), SHARDED, Reason.MAY_BE_LONG),
        (IN_TRAINER, Callee(is_layer=True), SHARDED, Reason.NEEDS_VARIABLE),
        (Place(), Callee(), Offer(has_no_job=True), Reason.NO_JOB),
    ],
)
def test_whether_a_call_is_offered(place, callee, offer, reason):
    assert joining.route_of_offer(place, callee, offer) is reason


def training(whole=None, deferred=math.inf, in_turn=(1,), room=None, **facts):
    """Describes a call under `auto`, with 1,000 bytes free unless `room` says otherwise."""
    prediction = whole and Prediction(WholeNeed(whole, deferred), in_turn)
    return BatchFacts(5000, room=room or Room(1000), prediction=prediction, **facts)


def validation(whole=None, leaves=0, below_training_peak=0, **facts):
    prediction = whole and Prediction(WholeNeed(whole), leaves=leaves)
    room = Room(1000, below_training_peak=below_training_peak, can_repeat=True)
    return BatchFacts(5000, has_gradients=False, room=room, prediction=prediction, **facts)


NUMBER = BatchFacts(5000, is_auto=False)
TIGHT = Room(1000, missing_gradients=200)
FOUR_RANKS = 800, 600, 400


@pytest.mark.parametrize(
    "batch, fit",
    [
        (NUMBER, Fit(Reason.NOT_SHORT)),
        (NUMBER._replace(over_share=WholeNeed(1)), Fit(Reason.SHORT)),
        (NUMBER._replace(over_share=WholeNeed(3, 1)), Fit(Reason.SHORT, defers_logits=True)),
        (NUMBER._replace(over_small=WholeNeed(1)), Fit(Reason.SMALL)),
        (NUMBER._replace(over_small=WholeNeed(3, 1)), Fit(Reason.SMALL, defers_logits=True)),
        (NUMBER._replace(over_small=WholeNeed(1), threshold=0), Fit(Reason.ABOVE_LIMIT)),
        (NUMBER._replace(is_negligible=True), Fit(Reason.SHORT)),
        (NUMBER._replace(is_negligible=True, requires_turn=True), Fit(Reason.REQUIRED)),
        (NUMBER._replace(threshold=5000), Fit(Reason.BELOW_LIMIT)),
        (NUMBER._replace(threshold=4999, is_negligible=True), Fit(Reason.ABOVE_LIMIT)),
        (NUMBER._replace(has_large_arguments=True), Fit(Reason.LARGE_ARGUMENTS, may_balance=False)),
        (NUMBER._replace(has_large_arguments=True, threshold=0), Fit(Reason.ABOVE_LIMIT)),
        (training(), Fit(Reason.UNMEASURED)),
        (training(700), Fit(Reason.FITS)),
        (training(701), Fit(Reason.LITTLE_MARGIN)),
        (training(1001), Fit(Reason.TOO_LARGE)),
        (training(1001, over_share=WholeNeed(1)), Fit(Reason.SHORT)),
        (training(1001, deferred=700), Fit(Reason.FITS, defers_logits=True)),
        (training(600, room=TIGHT), Fit(Reason.LITTLE_MARGIN)),
        (training(400, room=Room(1000, calls_left=2)), Fit(Reason.LITTLE_MARGIN)),
        (training(600, in_turn=(800,)), Fit(Reason.FITS, may_balance=False)),
        (training(1500, in_turn=FOUR_RANKS), Fit(Reason.TOO_LARGE, least_ranks=3)),
        (
            training(1500, in_turn=FOUR_RANKS, room=Room(1000, communicator=99)),
            Fit(Reason.TOO_LARGE),
        ),
        (training(may_measure=True), Fit(Reason.UNMEASURED)),
        (training(may_measure=True, room=TIGHT), Fit(Reason.TIGHT)),
        (training(900, in_turn=(600,), may_measure=True, room=TIGHT), Fit(Reason.TIGHT)),
        (training(600, in_turn=(500,), may_measure=True, room=TIGHT), Fit(Reason.LITTLE_MARGIN)),
        (training(100, is_just_measured=True, room=TIGHT), Fit(Reason.UNMEASURED)),
        (training(100, may_measure=True, room=TIGHT), Fit(Reason.FITS)),
        (training(threshold=9000, is_new=True), Fit(Reason.UNMEASURED)),
        (training(threshold=9000, is_new=True, may_measure=True, room=TIGHT), Fit(Reason.TIGHT)),
        (training(1001, threshold=9000, can_defer_logits=True), Fit(Reason.BELOW_LIMIT, True)),
        (validation(), Fit(Reason.UNMEASURED)),
        (validation()._replace(tokens=1024), Fit(Reason.SHORT)),
        (validation(in_trainer=True)._replace(tokens=1024), Fit(Reason.UNMEASURED)),
        (validation(60), Fit(Reason.FITS)),
        (validation(700), Fit(Reason.FITS, may_fail=True)),
        (validation(60, is_auto=False), Fit(Reason.NOT_SHORT)),
        (validation(60, is_auto=False, below_training_peak=60), Fit(Reason.FITS)),
        (validation(60, 9, is_auto=False, below_training_peak=99), Fit(Reason.LEAVES_TENSORS)),
        (validation(60, 50, below_training_peak=600), Fit(Reason.FITS)),
        (validation(60, 50, below_training_peak=660), Fit(Reason.LEAVES_TENSORS)),
    ],
)
def test_whether_a_batch_fits(batch, fit):
    assert fitting.fit(batch) == fit


@pytest.mark.parametrize(
    "facts, allowed",
    [
        ({}, 100),
        ({"free": 500}, 100),
        ({"free": 499}, 0),
        ({"allocated": 819}, 100),
        ({"allocated": 821}, 0),
        ({"calls": 2}, 50),
    ],
)
def test_how_much_a_small_call_may_need(facts, allowed):
    use = GpuUse(size=1600, free=1200, allocated=200, for_step=300)
    assert use._replace(**facts).for_small_call == allowed


@pytest.mark.parametrize(
    "nbytes, is_image, is_auto, threshold, reason",
    [
        (math.inf, False, True, None, Reason.UNMEASURED),
        (250, True, False, None, Reason.FITS),
        (251, True, False, None, Reason.NOT_SHORT),
        (250, False, False, None, Reason.NOT_SHORT),
        (700, False, True, None, Reason.FITS),
        (1, True, True, 0, Reason.ABOVE_LIMIT),
    ],
)
def test_whether_the_call_of_a_vae_fits(nbytes, is_image, is_auto, threshold, reason):
    assert fitting.fit_of_vae(nbytes, is_image, is_auto, threshold, Room(1000)).reason is reason


def rank(*percent, **fields):
    """Takes the peaks of a whole call, of the first turn and of a later one."""
    peaks = Peaks(*(x * ALL_FREE // 100 for x in percent))
    return Summary(size=1 + peaks.whole, peaks=peaks, **fields)


FITTING = rank(fits_whole=True)


@pytest.mark.parametrize(
    "summaries, reason, ranks",
    [
        ([rank(90, 80, 110)] * 2, Reason.NO_SAVING, [1, 1]),
        ([rank(130, 80, 110)] * 2, None, None),
        ([rank(70, 50, 60)] * 2, Reason.FITS_AS_PLAIN, [1, 1]),
        # The longest batch goes first, and the other one is short.
        ([rank(60, 60, 70), rank(110, 80, 120)], None, None),
        ([rank(90, 80, 110), rank()], None, None),
        ([rank(90, 80, 110), rank(is_tight=True)], None, [2, 2]),
        ([rank(60, 40, 50, is_unmeasured=True)] * 2, None, None),
        ([rank(90, 80, 110), rank(20, 15, 100, is_unmeasured=True)], Reason.NO_SAVING, [1, 1]),
        ([FITTING] * 2, None, [1, 1]),
        ([FITTING._replace(cost=Cost(flops=1))] * 2, None, None),
        ([rank(has_result=True), rank(was_too_large=True)], None, [0, 2]),
    ],
)
def test_whether_turns_need_less_memory(summaries, reason, ranks):
    assert agreement.why_no_turn_helps(summaries, 2) is reason
    assert agreement.ranks_without_daemon(summaries, CommonCall(2)) == ranks


def test_a_short_batch_does_not_send_two_long_ones_into_turns():
    summaries = [rank(90, 80, 110), rank(90, 80, 110), rank(50, 45, 60, is_unmeasured=True)]
    assert agreement.why_no_turn_helps(summaries, 3) is Reason.NO_SAVING


@pytest.mark.parametrize(
    "other, reason",
    [
        (Summary(), Reason.NO_LONG_INPUT),
        (Summary(size=1), None),
        (Summary(size=1, kind=7), Reason.DIFFERENT_CALLS),
        (Summary(obstacle=2), Reason.OTHER_RANK),
    ],
)
def test_whether_there_is_a_plan(other, reason):
    assert agreement.why_no_plan([Summary(), other]) is reason


def test_the_questions_to_the_daemon():
    costs = [Cost()] * 2
    mixed = [rank(least_ranks=2), FITTING._replace(may_fail=True)]
    call = CommonCall(4)
    assert agreement.first_question(mixed, call) == Question(costs, [False, True], 2)
    with_experts = call._replace(has_sharded_experts=True)
    assert agreement.first_question(mixed, with_experts) == Question(costs, [False, False])
    assert agreement.second_question(mixed, call, [4, 1]) == Question(costs, [False, False])
    assert agreement.second_question([rank(), FITTING], call, [4, 1]) is None
    first = call._replace(has_had_turns=False)
    assert agreement.second_question([rank(), FITTING], first, [4, 1]).fits_whole == [False, False]


@pytest.mark.parametrize(
    "other, count",
    [
        (FITTING._replace(later_batches=3, later_calls=2), 2),
        (FITTING._replace(later_batches=2, later_calls=2), 0),
        (FITTING, 0),
        (rank(later_batches=3), 0),
    ],
)
def test_how_many_meetings_are_skipped(other, count):
    own = FITTING._replace(later_batches=3, later_calls=3)
    assert agreement.meetings_to_skip([own, other]) == count


@pytest.mark.parametrize(
    "later_batches, may_run_alone, behind",
    [
        ([2, 2, 2], [True, True, True], []),
        ([2, 1, 0], [True, False, False], [0]),
        ([2, 0, 2], [True, False, True], [0, 2]),
        ([2, 0, 2], [True, True, False], []),
    ],
)
def test_an_extra_call_gives_way_unless_it_needs_a_turn(later_batches, may_run_alone, behind):
    pairs = zip(later_batches, may_run_alone, strict=True)
    assert (
        agreement.ranks_behind([rank(later_batches=n, may_run_alone=x) for n, x in pairs]) == behind
    )


def test_a_call_that_the_step_hides_gets_no_turn_for_balance():
    call = CommonCall(group_size=2)
    long, short = (FITTING._replace(cost=Cost(x), is_hidden=True) for x in (90, 3))
    assert agreement.ranks_without_daemon([long, short], call) == [1, 1]
    assert agreement.ranks_without_daemon([long._replace(is_hidden=False), short], call) is None


@pytest.mark.parametrize("batches, largest_hidden", [(1, 0), (4, 160), (8, 320)])
def test_a_turn_for_balance_must_save_two_steps(batches, largest_hidden):
    ahead = Ahead()
    ahead.begin_step([{}] * batches)
    for flops in 5, 15:
        ahead.note_flops(flops)
    assert ahead.hides(largest_hidden, ranks=2) and not ahead.hides(largest_hidden + 1, ranks=2)


def test_a_summary_keeps_its_fields_between_the_ranks():
    summary = Summary(size=5, was_too_large=True, peaks=Peaks(1, 2, 3), cost=Cost(4, overhead_ns=6))
    assert Summary.of(list(map(int, summary.numbers()))) == summary


def test_the_folder_imports_nothing_that_has_effects():
    allowed = "__future__ collections.abc enum math typing seqsync.torch._models.call.cost".split()
    for module in (x for x in SOURCES if "._split.decision." in x):
        for node in ast.walk(ast.parse(SOURCES[module])):
            if isinstance(node, ast.Import | ast.ImportFrom):
                name = getattr(node, "module", node.names[0].name)
                assert name in allowed or "._split.decision." in name, module
