"""Lets a call go on, begin again or end on all ranks after one of its passes has failed.

See Note [Running out of memory] in model/failures.py. All functions here are collective.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import NoReturn

from torch.cuda import OutOfMemoryError

from seqsync.errors import Error, warn
from seqsync.torch._split.backward.parking import ParkedGradients, drop_gradients
from seqsync.torch._split.decision.reasons import Reason
from seqsync.torch._split.model import failures
from seqsync.torch._split.model.meetings import Meeting
from seqsync.torch._split.phases import Phase
from seqsync.torch._split.turns import heap
from seqsync.torch._split.turns.backward import BackwardPass
from seqsync.torch._split.turns.passes import NeedsAllBatches, Passes, ScriptGradients
from seqsync.torch._split.turns.tasks import Do
from seqsync.torch._split.turns.turn import Turn
from seqsync.torch._split.waiting.obstacles import ObstacleError

Errors = dict[int, OutOfMemoryError]  # by the owner of the batch


@contextlib.contextmanager
def guarding(passes: Passes) -> Iterator[None]:
    """After an error in the block, no other rank waits for this one."""
    state = passes.state
    try:
        yield
    except (NeedsAllBatches, failures.BeginAgain):
        state.move_to(Phase.NEW)
        raise
    except BaseException as error:
        may_restart = state.rewind is not None
        if not passes.is_alone:
            passes.model.failures.abort(error, may_restart)
        if isinstance(error, OutOfMemoryError) and not (may_restart and state.offer):
            _note_lost_batch(passes)
        is_between_passes = state.phase in (Phase.RELAY, Phase.REPLAY)
        state.move_to(Phase.NEW if may_restart and is_between_passes else Phase.ENDED)
        raise


def _note_lost_batch(passes: Passes) -> None:
    """Notes that this rank raises for another's batch. With sharded weights, all ranks must."""
    model, turn = passes.model, passes.latest
    if turn.is_own or model.gathers:
        return
    group = passes.request.runtime.group
    owner = group.transport.first_rank + turn.owner
    warn(f"the batch of rank {owner} was short of memory, and its whole group loses the step")
    if passes.plan.sizes[group.rank] < passes.plan.sizes[turn.owner]:
        model.failures.lost_batch = failures.LostBatch(owner, model.line)


def start(passes: Passes) -> Errors:
    """Runs the forward passes that precede any rank's return.

    If one runs out of memory, it tries the other batches too, so that only the right owners raise.
    """
    model = passes.model
    errors: Errors = {}
    _attempt(passes, functools.partial(passes.run_until, Do.RETURN, Do.VOTE), errors)
    if not errors:
        return errors
    for turn in passes.awaiting(Do.FORWARD):
        _attempt(passes, functools.partial(_try_batch, passes, turn), errors)
    if model.communicates and passes.request.has_gradients and model.has_several_groups:
        if passes.is_relayed:  # the other groups wait for this one's gradients
            passes.release()
        model.failures.retry = failures.Retry(passes.plan, passes.number)
    return errors


def _attempt(passes: Passes, work: Callable[[], None], errors: Errors) -> None:
    try:
        work()
    except OutOfMemoryError as error:
        if not passes.model.failures.recover(error):
            raise
        errors[passes.latest.owner] = error


def _try_batch(passes: Passes, turn: Turn) -> None:
    passes.forward(turn)
    passes.drop(turn)
    heap.trim(passes.request.device)


def raise_on_owners(passes: Passes, errors: Errors) -> NoReturn:
    """Raises this rank's own error, or else has its call begin again."""
    rank = passes.request.runtime.group.rank
    passes.outcome = None
    passes.state.move_to(Phase.NEW)
    try:
        if rank in errors and passes.request.is_unknown and passes.model.failures.can_restart():
            raise ObstacleError(Reason.SHORT_OF_MEMORY)
        if rank in errors:
            raise errors[rank]
        raise failures.BeginAgain(*errors.popitem()[1].args)
    finally:
        errors.clear()  # The errors would otherwise form a cycle with their tracebacks.


def start_in_smaller_group(passes: Passes) -> None:
    """Runs `start`. After any error, all ranks begin the call again on a larger group."""
    model, runtime = passes.model, passes.request.runtime
    has_failed = False
    try:
        start(passes)
    except Exception as error:
        has_failed = True
        runtime.jobs.abort(error)
        failures.free_activations(error)
    if not model.meetings.on_any_rank(Meeting.HOLDER, passes.number, has_failed):
        return
    size = runtime.group.size
    text = f"no longer uses groups of {size} ranks, since a turn has failed on one"
    model.run.report(text)
    model.least_group_size = size + 1
    runtime.jobs.abort(Error(text))
    model.failures.graph_version += 1
    passes.state.rewind = passes.outcome = None
    for turn in passes.turns:
        BackwardPass(turn).drop_graph()
    raise failures.BeginAgain(text)


def try_backward(passes: Passes, gradients: ScriptGradients) -> str | None:
    """Runs all backward passes. If one fails, it undoes them and returns the reason."""
    model, state = passes.model, passes.state
    own_streams = passes.own_streams
    weights = passes.latest.reached_weights()
    state.rewind = model.failures.rewinder()
    with ParkedGradients(weights):
        try:
            passes.run_until(gradients=gradients)
            model.failures.confirm()
            return None
        except Exception as error:
            obstacle = model.failures.restart(state, error)
            if obstacle is None:
                raise
        finally:
            state.rewind = None
        drop_gradients(weights)
    passes.own_streams = own_streams
    model.failures.obstacles.add(passes.request.module, obstacle, is_lasting=False)
    return str(obstacle)
