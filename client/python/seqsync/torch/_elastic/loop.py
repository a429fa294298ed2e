"""The training loop of a job that goes on when workers or daemons fail.

A failure may strike after some ranks have finished a step and before others have. So the survivors
form a new generation of the job, and all go on from the newest state that one of them has:

    _attempt(...)           # fails, and rolls back
    session.reopen()        # the next generation, with other ranks
    _synchronize(...)       # copies the state with the highest version
    _attempt(...)           # the same step, or the next one
"""

from __future__ import annotations

import copy
import itertools
import logging
import operator
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

from torch import nn
from torch.optim import Optimizer

from seqsync._launching.progress import WorkerPhase
from seqsync._session import Session
from seqsync.errors import Error
from seqsync.torch._core.context import Context, check_no_process_group
from seqsync.torch._core.jobs import OUTSIDE
from seqsync.torch._elastic import replica
from seqsync.torch._elastic.state import Stateful, TrainingState
from seqsync.torch._models.adapter import Adapter

T = TypeVar("T")

# The library's own limit restarts with every commit, and a training step may have several.
_FAILURES_MAX = 10

_log = logging.getLogger("seqsync")


class Elastic:
    """Runs a training loop that continues when ranks fail or join.

    It keeps the model, the given objects, the random state and the step number consistent on all
    ranks, and copies them to a rank that joins.

    Args:
        model: A model from `parallelize`, or a `Context`. It must have been given `min_ranks`.
        **objects: Objects with `state_dict` and `load_state_dict`, such as optimizers, schedulers
            and a `GradScaler`.

    Raises:
        Error: `min_ranks` was not given, or an object lacks these methods.
        UnsupportedError: Some state cannot be copied to a new rank.

    Example:
        model = seqsync.torch.parallelize(model, min_ranks=2)
        elastic = seqsync.torch.Elastic(model, optimizer=optimizer)

        def forward_and_backward(step):  # runs again after a failure
            ids = dataset[step % len(dataset)]["input_ids"].unsqueeze(0)
            loss = model(ids, labels=ids).loss
            loss.backward()
            return loss.item()

        for step, loss in elastic.steps(4, forward_and_backward):
            optimizer.step()  # never repeats
    """

    def __init__(self, model: nn.Module | Context, /, **objects: Stateful) -> None:
        root = model.module if isinstance(model, Context) else model
        adapter = Adapter.of(root)
        context = _elastic_context(model, adapter)
        self._runtime = context.runtime
        self._reads = adapter.reads if adapter else None
        self._model = root if context.module in root.modules() else context.module
        self._state = TrainingState(self._runtime, self._model, objects)
        self._session: Session | None = None
        # Twice the step number, plus 1 once all ranks are known to have reached it.
        self._version = 0
        self._live = False  # whether the state comes from the running job
        self._computing = False  # whether the function of `steps` is running
        # A state from a later loop, which has the changes that the script makes on its way there.
        self._ahead: Mapping[str, Any] | None = None
        for name, value in objects.items():
            if isinstance(value, Optimizer):
                self._state.check_covers(name, value)
                value.register_step_pre_hook(self._check_update)
        self._state.check_copyable()

    @property
    def step(self) -> int:
        """The number of finished steps. In the loop's body, it includes the current one."""
        return self._version // 2

    def steps(self, total: int, function: Callable[[int], T]) -> Iterator[tuple[int, T]]:
        """Joins the job and runs the remaining steps.

        Update the parameters in the body of the loop. The body is never repeated, and can call the
        model only inside `unsplit`.

        Args:
            total: The number of steps of the whole job.
            function: Takes the step number and runs the forward and backward passes. Its batch must
                follow from that number and the global random state. It starts without gradients.
                After a failure it runs again, once seqsync has undone its changes to gradients,
                buffers, scalar attributes, the random state and objects such as a loader.

        Yields:
            Each step number with the result of `function`.

        Raises:
            Error: The job cannot go on, one step has failed ten times, or `function` steps the
                optimizer.
            UnsupportedError: The process has a process group, or several ranks have no daemon.
        """
        if operator.index(total) < 0:
            raise Error(f"total is {total}; it must be 0 or more")
        has_other_loop = self._session is None and self._runtime.jobs.has_joined
        if self._computing or has_other_loop:
            raise Error("the model is already in use by Elastic.steps(); use one Elastic, unnested")
        check_no_process_group()
        if self._ahead:
            self._state.load(copy.deepcopy(self._ahead))
            if self._version <= 2 * total:  # this is the loop that the state comes from
                self._ahead = None
        if self._session is None:
            owner = type(self._model).__name__
            self._session = Session("elastic", min_ranks=self._runtime.min_ranks, owner=owner)
        session = self._session
        with session.progress.loop(total):
            for done in itertools.count():
                if done == 1:  # objects create some of their state in the first update
                    self._state.check_copyable()
                finished = self._advance(session, total, function)
                if finished is None:
                    return
                yield finished

    def state_dict(self) -> dict[str, Any]:
        """Takes a checkpoint. One rank can do so alone.

        Returns:
            The state of the model and the objects, the random state and the step number, for
            `torch.save`.
        """
        return self._state.save(self.step)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a checkpoint. The state of a running job takes precedence.

        Args:
            state: A result of `state_dict`.

        Raises:
            Error: `steps` has begun, or the checkpoint has other objects.
        """
        if self._session:
            raise Error("load_state_dict() must be called before Elastic.steps()")
        self._state.load(state)
        self._version = 2 * state["step"]

    def _advance(
        self, session: Session, total: int, function: Callable[[int], T]
    ) -> tuple[int, T] | None:
        """Computes the next step, in as many generations as it takes. None after the last step."""
        has_joined = self._live
        failures = 0
        session.refusal = None
        try:
            while True:
                try:
                    if not has_joined:
                        self._runtime.join(session)
                        self._synchronize(session, total)
                    return self._next_step(session, total, function)
                except Exception as error:
                    if not session.lost:
                        raise
                    if session.lost.code not in ("REGROUP", "SHUTDOWN"):
                        failures += 1
                    if failures == _FAILURES_MAX:
                        text = f"step {self.step} failed {failures} times; last: {session.lost}"
                        raise Error(f"JOB_FAILED: {text}", "JOB_FAILED") from error
                    cause, _, _remedy = str(session.lost).partition("; ")
                    _log.warning("seqsync: regrouping at step %d: %s", self.step, cause)
                session.reopen()
                has_joined = False
        except BaseException as error:
            session.lost = None
            session.abort(error)
            raise
        finally:
            session.refusal = OUTSIDE
            self._report_pause(session)

    def _next_step(
        self, session: Session, total: int, function: Callable[[int], T]
    ) -> tuple[int, T] | None:
        """Returns the next step's number and result, or None once all ranks have finished."""
        step = self.step
        if step < total:
            session.progress.report(step, WorkerPhase.COMPUTING)
            result = self._attempt(session, function)
            self._version = 2 * (step + 1)
            return step, result
        self._report_pause(session)
        if self._version == 2 * total:  # a rank may have missed the last commit
            self._runtime.group.transport.barrier()
            self._version += 1
        return None

    def _report_pause(self, session: Session) -> None:
        """Scripts save on rank 0, so the run fails if that rank dies and no other goes on."""
        session.progress.report(
            self.step, WorkerPhase.SAVING if session.rank == 0 else WorkerPhase.IDLE
        )

    def _attempt(self, session: Session, function: Callable[[int], T]) -> T:
        """Runs `function` up to a commit, or leaves no trace of it."""
        snapshot = self._state.snapshot()
        snapshot.clear_gradients()
        self._computing = True
        try:
            result = function(self.step)
            if self._reads:  # the body cannot communicate, since it could not be repeated
                self._reads.detach_all()
            self._runtime.jobs.commit()
            if self._runtime.step_count == snapshot.history.steps:
                # Without a split call, no commit tells that all ranks got here.
                self._runtime.group.transport.barrier()
            session.check_usable()  # the function may have caught the error
            return result
        except BaseException:
            if self._reads:
                self._reads.reset()
            self._state.roll_back(snapshot)
            raise
        finally:
            self._computing = False

    def _synchronize(self, session: Session, total: int) -> None:
        """Loads the newest state that any rank of this generation has. Collective."""
        state, version = replica.synchronize(session, self.state_dict(), self._version, self._live)
        self._ahead = copy.deepcopy(state) if version > 2 * total else None
        self._state.load(state)
        self._version = version
        self._live = True

    def _check_update(self, *_: object) -> None:
        """Runs before each step of an optimizer, which could not be rolled back."""
        if self._computing:
            raise Error(
                "the function that is passed to Elastic.steps() may run more than once; step the "
                "optimizer in the body of the loop"
            )


def _elastic_context(model: nn.Module | Context, adapter: Adapter | None) -> Context:
    """Returns the context of `model`, or raises unless it was given `min_ranks`."""
    context = None
    if isinstance(model, Context):
        context = model
    elif adapter:
        context = adapter.context
    if context is None or not context.runtime.min_ranks:
        raise Error("Elastic needs parallelize(model, min_ranks=N) or Context(..., min_ranks=N)")
    return context
