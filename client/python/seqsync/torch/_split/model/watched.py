"""Keeps what this process knows of a model whose calls take turns under SEQSYNC_SPLIT."""

from __future__ import annotations

import enum
import functools
import itertools
import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol, TypeVar

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from seqsync import _run_job
from seqsync._session import Session
from seqsync.errors import Error, UnsupportedError, warn
from seqsync.torch._core.averaging import experts, owners
from seqsync.torch._core.consistency import replicas
from seqsync.torch._core.consistency.handshakes import Intent
from seqsync.torch._core.runtime import Runtime
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat, fsdp1
from seqsync.torch._models.adapter import Adapter
from seqsync.torch._models.batch_loop.adapter import TurnAdapter, adapters_for
from seqsync.torch._models.module_tree import is_trainable
from seqsync.torch._sharded.interop import native
from seqsync.torch._split import phases
from seqsync.torch._split.backward import weight_hooks
from seqsync.torch._split.backward.local_gradients import LocalGradients, warn_of_mixed_reading
from seqsync.torch._split.backward.reducers import Reducer
from seqsync.torch._split.model import failures
from seqsync.torch._split.model.hold_times import HoldTimes
from seqsync.torch._split.reporting import sending
from seqsync.torch._split.reporting.training import training
from seqsync.torch._split.short.awaiting import AwaitingCalls
from seqsync.torch._split.short.limits import Limits
from seqsync.torch._split.short.planner import Planner, TurnPlan
from seqsync.torch._split.short.tokens import Sizes
from seqsync.torch._split.state.large.lending import LargeCache
from seqsync.torch._split.state.operands import Arithmetic
from seqsync.torch._split.turns import threads
from seqsync.torch._split.waiting import holding, offers, restarts
from seqsync.torch._split.waiting.obstacles import ShownObstacles

T = TypeVar("T")

MARK = "_seqsync_watched"  # the attribute of a module that has its `WatchedModel`

_MEETING_VALUES = 13  # all meetings have as many, so that ranks at different ones can tell
_ABSENCES = "TIMEOUT", "WORKER_LOST", "INVALID"

_models: weakref.WeakValueDictionary[int, WatchedModel] = weakref.WeakValueDictionary()
_serial_numbers = itertools.count()


class VariableState(Protocol):
    """Gives a model the settings of SEQSYNC_SPLIT, and takes its reports."""

    has_started: bool  # some model has begun to take turns
    has_full_graphs: bool  # the script has used `torch.compile(fullgraph=True)`

    def size(self) -> int:
        """Returns the number of ranks in a group."""

    def threshold(self) -> int | None:
        """Returns the most tokens that fit whole, if the user has said that."""

    def calls(self) -> str:
        """Returns the value of SEQSYNC_SPLIT_CALLS: "training", "all", or "" by default."""

    def find_models(self) -> None:
        """Looks at the modules that this process has built, copied or loaded lately."""

    def start(self) -> dict[str, Any]:
        """Compares the ranks' variables, and returns the options for memory. Collective."""

    def report(self, text: str) -> None:
        """Logs `text` once, on rank 0."""

    def report_overruled(self) -> None: ...

    def note_split(self, names: str, size: int) -> None: ...

    def note_whole(self, reason: str) -> None:
        """Keeps the reason for a training call that is not split, in case that none is."""


class Meeting(enum.IntEnum):
    """Says why the ranks wait for each other."""

    CALL = 1
    HOLDER = 2  # until the owner of the running turn brings its gradients, or lets the others go
    BACKWARD = 3
    DERIVATIVE = 4


def models() -> list[WatchedModel]:
    """Returns the watched models that are alive, in an order that is equal on all ranks."""
    found = (reference() for reference in _models.valuerefs())  # a copy, as threads add models
    return [model for model in found if model]


class WatchedModel:
    """Holds what lasts from one call of a model to the next.

    `module` is the model without its wrappers. Nothing communicates before the first `begin_call`,
    so one rank may build or wrap a model alone.
    """

    holds: HoldTimes

    def __init__(self, module: nn.Module, run: VariableState) -> None:
        self.module = module
        self.wrappers: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self.run = run
        self.reducer = Reducer()
        self.adapter: TurnAdapter | None = None
        self.line = ""  # of the latest call in the script
        self.input_sizes: Sizes = {}  # of the latest call for which the ranks have met
        self.script_thread: int | None = None  # which trains it; see phases.py
        self.is_found = False  # only a call has shown it, and no wrapper; see finding.py
        self.is_recomputed = False  # a backward pass of the script has called it
        self.has_trained = False  # all ranks have made a call with gradients
        self.planned_calls = 0
        self.whole_calls = 0  # that have drawn a warning, or would have
        self.offered: set[nn.Module] = set()  # the modules that have had an offered call
        self.layers: set[nn.Module] = set()  # that take turns inside a call which cannot
        self.why_no_offers: str | None = None
        self.graph_version = 0  # it grows when the graphs of all earlier turns become useless
        self.hooked: list[weight_hooks.HookedWeight] = []  # as of the latest call
        self.arithmetic = Arithmetic()
        self.has_repeated = False  # a forward pass
        self.has_tensor_hooks = False  # as a split call has shown
        self.obstacles = ShownObstacles()
        self.trained_anyway: set[object] = set()  # kinds of calls that did not look like training
        self.changing: dict[nn.Module, set[str]] = {}  # see `SavedState`
        self.large_caches: dict[nn.Module, LargeCache] = defaultdict(LargeCache)
        self.local_gradients = LocalGradients(self.weights, run.report)
        self.awaiting = AwaitingCalls()  # that have run whole
        self.others_are_in_backward = False  # and wait for that of this rank
        self.lost_batch: failures.LostBatch | None = None
        self.retry: failures.Retry | None = None
        self._reads_early = False  # the script has read gradients between a call and `backward()`
        self._other_weights = WeakIdKeyDictionary()  # that its turns have trained
        self._limits: dict[tuple[nn.Module, bool], Limits] = {}  # with and without gradients
        self._planners: dict[bool, Planner] = {}  # by `_in_step`
        self._names: dict[nn.Module, str] = {}
        self._calls = 0
        self._has_waited = False  # the script has needed the other ranks, in this step
        self._had_waited = False  # in the previous one
        self._is_overruled = False
        self._in_step = False  # all groups make the same passes
        self._has_reported_replay = False
        self._alone_since: dict[str, int] | None = None  # the collectives begun by then
        _models[next(_serial_numbers)] = self

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        """Pickles this object as None, so that a copy of the module is not watched."""
        return type(None), ()

    @property
    def runtime(self) -> Runtime:
        assert self.adapter
        return self.adapter.context.runtime

    @property
    def communicates(self) -> bool:
        """Says whether its passes have collectives of all ranks, which must then run in step."""
        return self.reducer.communicates or self.gathers

    @functools.cached_property
    def gathers(self) -> bool:
        """Says whether its forward pass has collectives of all ranks. Each call checks again."""
        return owners.has_sharded_weights(self.module) or bool(experts.layers_of(self.module))

    @property
    def has_several_groups(self) -> bool:
        return self.adapter is not None and self.runtime.group.size < self.runtime.everyone.size

    def sessions(self) -> list[Session]:
        """Returns those that its calls use."""
        if self.adapter is None:
            return []
        jobs = self.runtime.jobs
        world = [jobs.world.job.session] if jobs.world and self._in_step else []
        return [jobs.current.session, *world]

    def is_on(self) -> bool:
        """Returns False if the script splits the model in its own way, or wants no split."""
        if self.adapter:
            return self.adapter.is_watched
        if not self._is_overruled and any(x._is_parallelized() for x in models()):
            self._is_overruled = True
            self.run.report_overruled()
        has_loop = getattr(Adapter.of(self.module), "has_loop", False)
        return not (self._is_overruled or has_loop) and self.run.size() > 1

    def _is_parallelized(self) -> bool:
        adapter = Adapter.of(self.module) or next(iter(Adapter.containing([self.module])), None)
        if adapter is None:  # a `Context` marks the weights of its module
            return any(map(replicas.is_marked_equal, self.module.parameters()))
        return not isinstance(adapter, TurnAdapter)

    def _start(self) -> None:
        """Parallelizes the model, before its first call that takes turns. Collective."""
        offers.note_start()
        options = self.run.start()
        run_session = _run_job.start(type(self.module).__name__)
        (adapter,) = adapters_for([self.module], self.run.size(), keeps_weights=True, **options)
        self.reducer.check_ranks(adapter.context.runtime.everyone.size)
        adapter.is_watched = True
        if self.is_found:
            adapter.keep_graphs_whole()
        self.adapter = adapter
        self.runtime.jobs.has_independent_groups = True
        self.runtime.jobs.survive_restarts()
        self.runtime.begin_attempt = restarts.begin_attempt
        self.holds = HoldTimes(self.runtime.device)
        holding.install()
        native.install()
        sending.start(run_session, self.runtime.group.size, self.runtime.device)

    def begin_call(self) -> None:
        """Prepares for the meeting of a call. It is collective the first time.

        It looks at the wrapper again, since a trainer may wrap a model that it has evaluated.
        """
        self.reducer.begin_call()
        if self.adapter is None:
            self._start()
        assert self.adapter
        self.script_thread = threading.get_ident()
        if self.retry and not self.retry.is_due():
            self.retry = None
        vars(self).pop("gathers", None)
        self.adapter.is_in_zero |= self.reducer.communicates
        was_in_step, self._in_step = self._in_step, self.communicates
        # Whatever first needs the other ranks must not interrupt a layer that gathers its weights.
        self._had_waited |= self._in_step and not was_in_step

    def end(self) -> None:
        """Takes this object out of `models`, once its module is no longer watched."""
        for number in [number for number, model in _models.items() if model is self]:
            del _models[number]
        if self.adapter:
            self.adapter.end()

    def count_call(self, module: nn.Module, plan: TurnPlan) -> None:
        """Records a call for which the ranks have agreed on a `plan`."""
        assert self.adapter
        self.planned_calls += 1
        self.has_trained |= torch.is_grad_enabled() and is_trainable(module)
        self.adapter.record.add_batches(len(plan.owners), len(plan.whole))
        if torch.is_grad_enabled():
            tokens = self.limits(module, True).known_tokens(self.input_sizes)
            training.add_batch(module, tokens, self.runtime.group.rank in plan.owners)
        name = "single layers" if module in self.layers else type(module).__name__
        self.run.note_split(name, self.runtime.group.size)

    def warn_of_whole(self, reason: str) -> None:
        """Warns once for each cause. Details, such as the rank that was missing, follow a colon."""
        self.whole_calls += 1
        if torch.is_grad_enabled():
            training.add_batch(self.module, 0, is_split=False)
        self.run.note_whole(reason)
        cause, _, _ = reason.partition(": ")
        warn(f"a call saves no memory: {reason}", key=cause, scope=self)

    def name_of(self, module: nn.Module) -> str:
        """Returns a name for the model or one of its modules, which is equal on all ranks."""
        if module not in self._names:
            path = next((path for path, x in self.module.named_modules() if x is module), "")
            self._names[module] = f"{type(module).__name__} {path}"
        return self._names[module]

    def trains_one_like(self, module: nn.Module) -> bool:
        """Returns whether the model is or has a trainable module of the class of `module`."""
        return any(isinstance(x, type(module)) and is_trainable(x) for x in self.module.modules())

    def mark_graph(self, result: object) -> None:
        """Marks the nodes of a call's `result`, whose backward pass may come on another thread."""
        with compat.without_subclasses():
            nodes: list[Any] = [x.grad_fn for x in tensors_of([result]).values()]
        for node in filter(None, nodes):
            node.metadata[MARK, id(self)] = True

    def is_in_graph(self, nodes: Iterable[Any]) -> bool:
        """Returns whether `mark_graph` has marked one of these nodes."""
        return any((MARK, id(self)) in node.metadata for node in nodes)

    # Failures

    def abort(self, error: BaseException, may_restart: bool = False) -> None:
        """Ends the jobs of all ranks that would otherwise wait for this one."""
        jobs = self.runtime.jobs
        jobs.abort(error)
        if jobs.world and self._in_step and not may_restart:
            jobs.world.abort(error)

    def can_restart(self) -> bool:
        """Returns whether a call can begin again after it has stopped in the midst of a turn."""
        return not (self.communicates if torch.is_grad_enabled() else self.gathers)

    def rewinder(self) -> Callable[[], None]:
        """Returns a collective function that replaces a failed job by one in its present state."""
        history = self.runtime.history

        def rewind() -> None:
            self.runtime.revive()
            self.runtime.history = history
            self.graph_version += 1

        return rewind

    def recover(self, error: BaseException) -> bool:
        """Opens a new job after a forward pass has run out of memory. Collective.

        It returns False, without communication, if the ranks cannot go on together.
        """
        assert self.adapter
        if not self.runtime.jobs.current.has_failed_on_all_ranks:
            return False
        failures.free_activations(error)
        self.graph_version += 1
        self.runtime.revive()
        self.adapter.reads.expects_absence = True  # of the owner, at the next call
        return True

    def check_no_lost_batch(self) -> None:
        """Raises if the script trains on, although another rank's failure has cost it a batch."""
        lost, self.lost_batch = self.lost_batch, None
        if lost:
            lost.check()

    # Weights

    def add_weight(self, leaf: Tensor) -> None:
        """Notes a tensor that a turn trains, and that may lie outside the model."""
        if not fsdp1.is_managed(leaf):
            self._other_weights[leaf] = None

    def weights(self) -> list[Tensor]:
        """Returns the tensors in which its gradients accumulate, such as a LoRA's beside it."""
        sharded = list(compat.fsdp_parameters(self.module))
        gathered = {key for entry in sharded for key in entry.ids}
        found = itertools.chain(self.module.parameters(), list(self._other_weights))
        others = {id(p): p for p in found if id(p) not in gathered and p.is_leaf}
        unsharded = itertools.filterfalse(fsdp1.is_managed, others.values())
        return [*(entry.sharded for entry in sharded), *self.reducer.shards(), *unsharded]

    def weight_ids(self) -> set[int]:
        """Returns the ids of the `weights`, and of the copies that FSDP gathers of them."""
        gathered = {key for entry in compat.fsdp_parameters(self.module) for key in entry.ids}
        return gathered.union(map(id, (*self.weights(), *self.reducer.gathered())))

    def find_hooks(self) -> None:
        """Notes the weights that have hooks of the script. ZeRO takes their gradients away."""
        if self.reducer.communicates:
            self.hooked = []
        elif self.gathers:
            shards = (entry.sharded for entry in compat.fsdp_parameters(self.module))
            self.hooked = weight_hooks.find(shards, with_nodes=False)
        else:
            self.hooked = weight_hooks.find(self.weights(), with_nodes=True)

    def needs_own_gradients(self) -> bool:
        """Returns whether the script may use the next call's gradients before their average."""
        self.find_hooks()
        if self.hooked and not self.communicates:
            self.local_gradients.report_cost("a hook on a weight")
            return True
        if hook := self.reducer.unknown_hook():
            self.local_gradients.report_cost(f"the communication hook {hook}")
            return True
        is_averaged = self.communicates or self.reducer.will_average()
        return self.local_gradients.must_be_own and not is_averaged

    # Short calls

    def limits(self, module: nn.Module, has_gradients: bool) -> Limits:
        """Returns what earlier turns of `module` have shown about the calls that fit whole."""
        key = module, has_gradients
        if key not in self._limits:
            self._limits[key] = Limits(module)
        return self._limits[key]

    def training_limits(self, without: nn.Module) -> list[Limits]:
        """Returns the limits of the calls with gradients, for all modules other than one."""
        found = self._limits.items()
        return [x for (module, trains), x in found if trains and module is not without]

    def planner(self) -> Planner:
        """Returns the planner for the ranks that meet. It is collective the first time."""
        if self._in_step not in self._planners:
            self._planners[self._in_step] = Planner(self.runtime, self._in_step)
        return self._planners[self._in_step]

    # Relay or replay

    def expects_wait(self) -> bool:
        """Returns whether the next call is likely to end in a replay, or would be faster in one."""
        if self.holds.are_slow():
            self.report_replay(f"the code after the call at {self.line} outlasts a forward pass")
            return True
        # In a relay, a rank computes gradients inside its call, and forward passes after it.
        if self._reads_early or threads.has_flop_counter():
            return True
        # The backward pass of such a call would need all ranks, and gives no notice in time.
        is_awaited = any(x.awaiting and x.communicates for x in models())
        return self._has_waited or self._had_waited or is_awaited

    def note_wait(self, cause: str) -> None:
        """Notes that the script has needed the other ranks before its backward pass ended."""
        self._has_waited = True
        self.report_replay(f"{cause} comes between its call and the end of backward()")

    def note_early_read(self, line: str) -> None:
        """Has all later calls replayed, since `line` has seen the gradients of an earlier turn."""
        self._reads_early = True
        warn_of_mixed_reading(line)

    def end_step(self) -> None:
        """Forgets the waits of the step before this one, so that a relay is tried again."""
        self._had_waited = self._has_waited
        self._has_waited = False

    def report_replay(self, reason: str) -> None:
        """Logs the cost of a replay once, with its `reason`."""
        if self._has_reported_replay:
            return
        self._has_reported_replay = True
        size = self.runtime.group.size
        # This is a share of a forward pass. A step costs three, or with checkpoints four.
        repeated = (size - 1) / size
        self.run.report(
            f"repeats {size - 1} of {size} forward passes of {type(self.module).__name__}, which "
            f"adds {repeated / 4:.0%} to {repeated / 3:.0%} to its FLOPs, since {reason}"
        )

    # Meetings

    def offer(
        self, module: nn.Module, needs_turns: bool, seconds: float, line: str | None = None
    ) -> offers.OfferResult:
        """Offers a call of `module` to the ranks that would meet for it. See `offers.offer`."""
        self.offered.add(module)
        job = self.runtime.jobs.name if self.adapter else type(self.module).__name__
        kind = f"{job} {self.name_of(module)} {module.training} {torch.is_grad_enabled()}"
        needs_all_groups = self.adapter is None or self.communicates
        size = torch.distributed.get_world_size() if needs_all_groups else self.run.size()
        return offers.offer(kind, size, needs_turns, seconds, line)

    def offer_backward(
        self, number: int, line: str, reason: Meeting = Meeting.BACKWARD
    ) -> offers.OfferResult:
        """Offers the backward pass of the call `number`, which the script has made at `line`."""
        kind = f"{self.runtime.jobs.name} {reason.name}"
        size = self.runtime.group.size
        result = offers.offer(kind, size, False, offers.LONG_WAIT_SECONDS, line)
        if result.why_alone:
            return result
        if len({row[0] for row in self.meet(reason, 0, number)}) > 1:
            return offers.OfferResult("they are in that of another call")
        return result

    def have_all_come(self) -> bool:
        """Returns False if others have gone on to a collective or to their backward pass."""
        assert self.adapter
        if self._in_step and not self.adapter.reads.expects_absence:  # it cannot be alone
            return True
        begun = compat.collectives_begun()
        if self._alone_since == begun:
            return False
        intents = self._intents_of_all(Intent.CALL)
        self._alone_since = begun if Intent.AWAY in intents else None
        self.others_are_in_backward = Intent.CONTINUE in intents
        is_alone = bool(intents & {Intent.AWAY, Intent.CONTINUE})
        self.adapter.reads.expects_absence &= is_alone
        return not is_alone

    def meet_for_backward(self, number: int) -> None:
        """Waits until all ranks have begun the backward pass of the call `number`. Collective.

        Another rank may make further calls first, which then run whole.
        """
        while not self._in_step and Intent.CALL in self._intents_of_all(Intent.CONTINUE):
            pass  # each round has its deadline
        self.meet(Meeting.BACKWARD, number)
        self.others_are_in_backward = False

    def _intents_of_all(self, intent: Intent) -> set[Intent]:
        def exchange() -> set[Intent]:
            assert self.adapter
            self.runtime.jobs.reopen_if_closed()
            return self.adapter.reads.intents_of_all(intent)

        return self._run_meeting(exchange)

    def _run_meeting(self, exchange: Callable[[], T], may_repeat: bool = True) -> T:
        """Runs `exchange`, and runs it again if a daemon has restarted while this rank waited."""
        while True:
            try:
                return exchange()
            except Error as error:
                call = phases.of_thread(*phases.BUSY) if may_repeat else None
                if not (call and call.hold and call.hold.wait_for_restart(error)):
                    raise self.explained(error) from None

    def meet(self, reason: Meeting, number: int, *values: int) -> list[list[int]]:
        """Returns the `values` of the ranks that run in step with this one. Collective."""
        rows = self._exchange(reason, number, values)
        if len({tuple(row[:2]) for row in rows}) > 1:
            raise self.explained(UnsupportedError("the ranks are at different lines", "INVALID"))
        self._calls = max(row[2] for row in rows)  # they may differ after an error
        return [row[3:] for row in rows]

    def _exchange(self, reason: Meeting, number: int, values: tuple[int, ...]) -> list[list[int]]:
        runtime = self.runtime
        padded = *values, *[0] * (_MEETING_VALUES - len(values))

        def exchange() -> list[list[int]]:
            runtime.revive()
            ranks = runtime.everyone if self._in_step and not self.retry else runtime.group
            return ranks.numbers(reason, number, self._calls, *padded)

        return self._run_meeting(exchange, may_repeat=reason is not Meeting.HOLDER)

    def next_number(self, reason: Meeting | None = None, number: int = 0) -> int:
        """Returns the number of a new call, after a meeting or with one for `reason`."""
        if reason:
            self.meet(reason, number)
        self._calls += 1
        return self._calls

    def own_group(self, rows: Sequence[T]) -> Sequence[T]:
        """Returns the `rows` of a meeting that the ranks of this rank's group have sent."""
        size = self.runtime.group.size
        first = self.runtime.everyone.rank // size * size if self._in_step else 0
        return rows[first : first + size]

    def explained(self, error: Error) -> Error:
        """Returns `error` with advice, if it says that a rank has not come to a meeting."""
        if error.code not in _ABSENCES:
            return error
        return type(error)(
            f"{error}; all ranks must make the same training calls of "
            f"{type(self.module).__name__}, as at {self.line}, and the same backward passes. A "
            "rank that calls it alone needs torch.no_grad() or eval(). Between a call and "
            "backward(), a rank may wait for another only in a collective, and not in a store or "
            "for a file",
            error.code,
        )
