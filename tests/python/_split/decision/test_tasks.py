"""The order of a call's passes, as tables. No rank runs here."""

import itertools

import pytest

from seqsync.torch._split.turns.tasks import Do, Task, backward_passes, relay, replay


def text(tasks):
    """Writes the turns as A, B and C."""
    return ", ".join(
        do.name.lower() + ("" if do in (Do.RETURN, Do.MEET) else f" {'ABC'[turn]}")
        for do, turn in tasks
    )


@pytest.mark.parametrize(
    "turns, own, expected",
    [
        (1, 0, "forward A, return, vote A, backward A"),
        (2, 0, "forward A, return, vote A, backward A, forward B, vote B, backward B"),
        (2, 1, "forward A, vote A, backward A, forward B, return, vote B, backward B"),
    ],
)
def test_a_relay(turns, own, expected):
    assert text(relay(range(turns), own)) == expected


@pytest.mark.parametrize(
    "turns, own, begun, expected",
    [
        ([0], 0, [], "forward A, return, meet, backward A"),
        ([0, 1], 0, [], "forward B, drop B, forward A, return, meet, backward A, backward B"),
        ([0, 1], 1, [], "forward B, drop B, forward A, return, meet, backward A, backward B"),
        ([0], None, [], "forward A, return, meet, backward A"),  # This rank only serves.
        # A relay has ended at turn A, whose owner has returned already.
        ([1], 0, [0], "drop A, forward B, meet, backward B, backward A"),
        ([1], 1, [0], "drop A, forward B, return, meet, backward B, backward A"),
        (
            [1, 2],
            2,
            [0],
            "drop A, forward C, drop C, forward B, return, "
            "meet, backward B, backward C, backward A",
        ),
        # It has ended at its last turn, whose graph is still there.
        ([], 0, [1], "meet, backward B"),
    ],
)
def test_a_replay(turns, own, begun, expected):
    assert text(replay(turns, own, begun)) == expected


def test_a_further_backward_pass():
    assert text(backward_passes(range(2))) == "meet, backward A, backward B"


def with_release(turns, own, released):
    """Returns the tasks of a relay whose vote on the turn `released` ends it."""
    relayed = list(relay(range(turns), own))
    end = relayed.index(Task(Do.VOTE, released)) + 1
    return [*relayed[:end], *replay(range(released + 1, turns), own, [released])]


@pytest.mark.parametrize("turns", range(1, 6))
def test_all_ranks_make_the_same_passes_with_one_graph_at_a_time(turns):
    for released in range(turns):
        by_rank = [with_release(turns, own, released) for own in range(turns)]
        passes = [[x for x in each if x.do not in (Do.RETURN, Do.MEET)] for each in by_rank]
        assert all(each == passes[0] for each in passes)
        for do in Do.FORWARD, Do.BACKWARD:
            assert sorted(x.turn for x in passes[0] if x.do is do) == list(range(turns))
        computing = [x for x in passes[0] if x.do is not Do.VOTE]
        for first, second in itertools.pairwise(computing):
            if first.do is Do.FORWARD:
                assert second in (Task(Do.DROP, first.turn), Task(Do.BACKWARD, first.turn))
        for own, tasks in enumerate(by_rank):
            (returns,) = (i for i, x in enumerate(tasks) if x.do is Do.RETURN)
            assert tasks.index((Do.FORWARD, own)) < returns < tasks.index((Do.BACKWARD, own))
