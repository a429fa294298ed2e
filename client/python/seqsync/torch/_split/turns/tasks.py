"""Orders the passes of a call. The functions here are pure, and passes.py runs their tasks.

`own` is this rank's turn, or None if the rank has its result already and only serves the others.

Note [Relay and replay]
In a *relay*, a rank serves the earlier turns inside its call, and the later ones inside
`backward()`. It returns with its own result, and the others wait until it brings the gradients:

    rank 0:  | forward A | its loss | backward A | forward B |   waits  | backward B |
    rank 1:  | forward A |   waits  | backward A | forward B | its loss | backward B |

That fails if the script needs the other ranks in between (holding.py). Then all forward passes run
at once, and only the last graph is kept. The backward pass repeats the others, in a *replay*:

    both:    | forward B | forward A | its loss | backward A | forward B | backward B |
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from typing import NamedTuple


class Do(enum.Enum):
    FORWARD = enum.auto()  # run the forward pass of a turn, and keep its graph
    DROP = enum.auto()  # free that graph, since a rank has room for only one
    RETURN = enum.auto()  # return to the script, which computes its loss and calls backward()
    VOTE = enum.auto()  # wait for the turn's owner, which brings gradients or ends the relay
    MEET = enum.auto()  # wait until all ranks have called backward()
    BACKWARD = enum.auto()  # run the backward pass, and first the forward pass if it has no graph


class Task(NamedTuple):
    do: Do
    turn: int = 0  # its position in the plan. RETURN and MEET need none.


def relay(turns: Sequence[int], own: int | None) -> Iterator[Task]:
    """Yields the tasks of a relay. A vote may replace the rest by a replay of the later turns."""
    for turn in turns:
        yield Task(Do.FORWARD, turn)
        if turn == own:
            yield Task(Do.RETURN)
        yield Task(Do.VOTE, turn)
        yield Task(Do.BACKWARD, turn)


def replay(turns: Sequence[int], own: int | None, begun: Sequence[int] = ()) -> Iterator[Task]:
    """Yields the tasks of a replay. `begun` has the turn at which a relay has ended, if any."""
    has_returned = bool(begun) and own not in turns  # in that relay
    with_graph = begun
    for turn in reversed(turns):  # backwards, so that the first turn keeps its graph
        for earlier in with_graph:
            yield Task(Do.DROP, earlier)
        yield Task(Do.FORWARD, turn)
        with_graph = [turn]
    if not has_returned:
        yield Task(Do.RETURN)
    yield from backward_passes([*turns, *begun])


def backward_passes(turns: Sequence[int]) -> Iterator[Task]:
    """Yields the end of a replay, which also serves each further `backward()` of a kept graph."""
    yield Task(Do.MEET)
    for turn in turns:
        yield Task(Do.BACKWARD, turn)
