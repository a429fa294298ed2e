"""A call's memory is bounded by the measured turns, whose inputs it is compared with."""

import math

import pytest
import torch

from seqsync.torch._sharded.reporting.footprint import Footprint, WholeCall
from seqsync.torch._split.prediction.ahead import Ahead
from seqsync.torch._split.prediction.demand import AttentionBytes, Demand, WeightBytes
from seqsync.torch._split.prediction.measured import Integers, Measured, nearest_of
from seqsync.torch._split.prediction.tokens import Shape, has_counted_prompt


def shape_of(source, target=0, **integers):
    tensors = {"source": (1, source), "target": (1, target)}
    inputs = {name: torch.empty(x, dtype=torch.long, device="meta") for name, x in tensors.items()}
    return Shape.of(inputs | integers, 0)


def measured(shape, nbytes, earlier=()):
    """Returns the `earlier` turns and a new one, which has kept so many bytes."""
    tokens = shape.sizes["source"].elements
    footprint = Footprint(whole=WholeCall(created=nbytes, kept=nbytes))
    demand = Demand(footprint, shape, tokens, 2, WeightBytes(0, 0, 0, 0), AttentionBytes(), 0)
    new = Measured(shape, tokens, tokens, demand, Integers())
    for turn in earlier:
        new.find_counters(turn)
    return [*earlier, new]


def bound(turns, shape):
    nearest = nearest_of(turns, shape, math.inf)
    if not nearest.is_in_reach:
        return math.inf
    return pytest.approx(nearest.demand.bytes_of_whole(nearest.tokens, shape.samples, False))


def test_a_turn_is_scaled_by_the_input_that_has_grown_most():
    turns = measured(shape_of(2000, 100), 1000)
    assert bound(turns, shape_of(1000, 25)) == 500
    assert bound(turns, shape_of(1000, 100)) == 1000
    assert bound(turns, shape_of(1000, 200)) == 4000
    assert bound(turns, shape_of(1000, 500)) == math.inf
    assert bound(measured(shape_of(2000), 1000), shape_of(2000, 100)) == math.inf


def test_the_lowest_bound_counts():
    turns = measured(shape_of(500, 400), 600, measured(shape_of(2000, 100), 1000))
    assert bound(turns, shape_of(500, 300)) == 600
    assert bound(turns, shape_of(1800, 50)) == 900


@pytest.mark.parametrize(
    "sizes, is_worth_measuring",
    [((2400, 110), False), ((1000, 50), False), ((2600, 130), True), ((1000, 100), True)],
)
def test_a_turn_is_measured_unless_an_earlier_one_is_like_it(sizes, is_worth_measuring):
    nearest = nearest_of(measured(shape_of(2000, 100), 1000), shape_of(*sizes), math.inf)
    assert nearest.is_worth_measuring == is_worth_measuring


def test_an_integer_is_a_length_until_two_turns_show_that_it_is_none():
    first = measured(shape_of(2000, number=10), 1000)
    assert bound(first, shape_of(2000, number=20)) == 4000
    of_counter = measured(shape_of(1000, number=20), 500, first)
    assert bound(of_counter, shape_of(1000, number=80)) == 500
    assert bound(of_counter, shape_of(1000, number=81)) == math.inf
    of_rollout = measured(shape_of(2000, number=20), 1100, first)
    assert bound(of_rollout, shape_of(2000, number=40)) == 4400


@pytest.mark.parametrize(
    "numbers, is_counter",
    [((10, 20, 20, 30), True), ((1, 2, 3, 1, 2), True), ((10, 20, 40), False), ((20, 10), False)],
)
def test_a_counter_rises_in_equal_steps(numbers, is_counter):
    turns = measured(shape_of(1000, number=20), 500, measured(shape_of(2000, number=10), 1000))
    for number in numbers:
        turns[-1].integers.add(shape_of(1000, number=number))
    assert bound(turns, shape_of(1000, number=40)) == (500 if is_counter else 2000)


def test_more_samples_do_not_show_that_a_constant_integer_is_no_length():
    def shape(*sizes, rollouts):
        return Shape.of({"source": torch.empty(sizes, dtype=torch.long), "n": rollouts}, 0)

    turns = measured(shape(1, 2000, rollouts=3), 1000)
    turns = measured(shape(2, 1000, rollouts=3), 1000, turns)
    assert bound(turns, shape(2, 1000, rollouts=6)) == 4000


def test_a_tiny_input_counts_only_if_it_grows():
    turns = measured(shape_of(2000, 4), 1000)
    assert bound(turns, shape_of(1000, 4)) == 500
    assert bound(turns, shape_of(2000, 8)) == 4000


def test_such_an_integer_may_still_become_the_padded_length():
    turns = measured(shape_of(1000, pad_to=900), 500, measured(shape_of(1000, pad_to=400), 500))
    assert bound(turns, shape_of(1000, pad_to=1000)) == 500
    assert bound(turns, shape_of(1000, pad_to=2000)) == 2000


def test_tokens_that_the_inputs_do_not_explain_raise_the_bound():
    (turn,) = measured(shape_of(1000), 500)
    turn.note_tokens(shape_of(1000), 2000)
    assert bound([turn], shape_of(1000)) == 2000


def test_an_image_with_fewer_tokens_than_its_prompt_teaches_no_ratio():
    def sizes(**shapes):
        return Shape.of({k: torch.empty(x, device="meta") for k, x in shapes.items()}, 0).sizes

    assert has_counted_prompt(sizes(image=(1, 16, 1, 32, 32), prompt=(1, 512, 64)), 512, 256)
    assert not has_counted_prompt(sizes(image=(1, 16, 1, 64, 64), prompt=(1, 512, 64)), 1024, 1024)
    assert not has_counted_prompt(sizes(frames=(1, 512, 80), labels=(30,)), 512, 128)


@pytest.mark.parametrize("kept", [50, torch.ones(100, dtype=torch.bool)], ids=["number", "flags"])
def test_trimmed_labels_are_predicted_at_their_largest(kept):
    first, later = ({"input_ids": x, "labels": x} for x in (torch.ones(1, 100), torch.ones(1, 300)))
    ahead = Ahead()
    ahead.begin_step([first, later])
    ahead.begin_batch()
    (inputs,) = ahead.later_inputs(first | {"labels": torch.ones(1, 50), "logits_to_keep": kept})
    most = inputs["logits_to_keep"]
    assert (inputs["labels"].shape, most if type(kept) is int else len(most)) == ((1, 300), 300)
