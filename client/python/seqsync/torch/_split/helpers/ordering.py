"""Decides whether a call of the script takes a turn, and orders its helpers to serve that."""

from __future__ import annotations

import atexit
import contextlib
import itertools
import os
import threading
import weakref
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import nn

from seqsync import _session
from seqsync._launching.helpers import Helpers
from seqsync._launching.local_store import LocalStore
from seqsync._messages import format_size
from seqsync._patching import patched
from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core import jobs, streams
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import private_names, tree
from seqsync.torch._models.call.cost import Cost
from seqsync.torch._split.backward.gradients import Grads
from seqsync.torch._split.calls import fitting_facts, joining_facts, orders, parts, routes, watching
from seqsync.torch._split.calls.beginning import Whole, heads_to_defer
from seqsync.torch._split.decision.reasons import CallRoute, Reason, Why
from seqsync.torch._split.helpers import copies, turn
from seqsync.torch._split.helpers.serving import ScriptProcess
from seqsync.torch._split.model import failures
from seqsync.torch._split.model.meetings import Meeting, Meetings
from seqsync.torch._split.model.watched import MARK, WatchedModel
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.prediction import room, tokens
from seqsync.torch._split.prediction.planner import TurnPlan
from seqsync.torch._split.reporting.training import training
from seqsync.torch._split.sending.packing import Packed, pack
from seqsync.torch._split.state.reach import Reach
from seqsync.torch._split.turns import request, threads
from seqsync.torch._split.turns.passes import NeedsAllBatches, Passes
from seqsync.torch._split.waiting import obstacles, signals
from seqsync.torch._split.waiting.obstacles import CannotUndoError, Inside, ObstacleError
from seqsync.torch._split.waiting.offers import OfferResult

_POLL_SECONDS = 0.1
_POLLS_AFTER_LOSS = 20  # for the opening of a job to fail
_USUAL_COPIES = 8  # of one model; the script hears of the cost of more
_LARGE_EXTRAS = 1 << 30  # bytes of a copy besides the model's own weights
_LARGE_SHARE = 1 / 16  # of a GPU, from which the helpers drop the copy of an offloaded model


class _Copy(turn.KnownCopy):
    """Stands for the helpers' copy of a model, which lives as long as this object."""

    def __init__(self, number: int, classes: Sequence[object], gpu_bytes: int) -> None:
        super().__init__(number)
        self.classes = set(classes)
        self.gpu_bytes = gpu_bytes
        self.calls: weakref.WeakSet[_OrderedCall] = weakref.WeakSet()

    def check_replaceable(self) -> None:
        """Raises if a backward pass still needs this copy. The new call then runs whole."""
        if lines := [x.passes.line for x in self.calls if x.awaits_backward]:
            raise _CopyInUseError(
                Reason.UNSUPPORTED,
                f"its modules, hooks or functions have changed since the call at {min(lines)}, "
                "whose backward pass still needs the helpers' copy; call backward() first",
            )


class _CopyInUseError(ObstacleError):
    """Ends an attempt before its turn, and leaves the job as it is."""


class _Script:
    """Holds the helpers of this process, and their copies."""

    def __init__(self, helpers: Helpers, has_gpus: bool, splits_trials: bool) -> None:
        self.helpers = helpers
        self.has_gpus = has_gpus
        self.splits_trials = splits_trials
        self.lock = threading.RLock()  # Any thread may call a model; the helpers need one order.
        self.numbers = itertools.count()  # of copies and calls
        self.copies: weakref.WeakKeyDictionary[WatchedModel, _Copy] = weakref.WeakKeyDictionary()
        self._counts: weakref.WeakKeyDictionary[nn.Module, int] = weakref.WeakKeyDictionary()
        self._dropped: deque[int] = deque()  # which the helpers still have
        self._environment: dict[str, str] = {}  # as they have it
        self._is_rank = False
        self.is_interrupted = False

    def order(self, name: str, *arguments: object) -> None:
        dropped = [self._dropped.popleft() for _ in range(len(self._dropped))]
        self.helpers.order(name, dropped, *arguments)

    def drop_with(self, owner: object, number: int) -> None:
        """Has the helpers drop their copy or call with this `number`, once `owner` is freed."""
        weakref.finalize(owner, self._dropped.append, number)

    def process(self) -> ScriptProcess:
        folder = os.getcwd()
        environment = dict(os.environ)
        has_changed = environment != self._environment
        self._environment = environment
        sent = environment if has_changed else None
        settings = orders.ProcessSettings.present()
        return ScriptProcess(sent, folder, self.threads(), training.steps, settings)

    def threads(self) -> int:
        """Returns those of each rank in a turn. On CPUs, the ranks share the cores."""
        share = max(len(os.sched_getaffinity(0)) // self.helpers.size, 1)
        return torch.get_num_threads() if self.has_gpus else min(torch.get_num_threads(), share)

    @contextlib.contextmanager
    def ordering(self) -> Iterator[None]:
        """Surrounds a pass. A signal's handler waits for its end, unless Ctrl-C comes twice."""
        with self.lock, turn.with_threads(self.threads()):
            signals.postpone(with_interrupts=True)
            try:
                yield
            except BaseException as error:
                if not isinstance(error, Exception):  # The ranks may be in different collectives.
                    self.helpers.give_up(f"a turn was ended by {type(error).__name__}")
                    with patched(self, "is_interrupted", True):
                        threads.on_worker(torch.device("cpu"), lambda: None)  # It may be in a pass.
                raise
            finally:
                signals.deliver()

    # Copies

    def send_copy(self, model: WatchedModel, classes: Sequence[object]) -> WatchedModel:
        """Gives the helpers a copy of `model`. Returns the object that then watches its module."""
        self.drop_copy(model)
        module = model.module
        reach = Reach(module, is_for_helpers=True)
        try:
            dump = copies.dump(reach, module, classes)
        except Exception as error:  # A class may raise anything to refuse a pickle.
            text = f"the helpers cannot get a copy of the model ({type(error).__name__}: {error})"
            raise UnsupportedError(text) from None
        copy = _Copy(next(self.numbers), classes, sum(x.nbytes for x in dump.storages if x.is_cuda))
        self.drop_with(copy, copy.number)
        self.order("load", copy.number, self.process(), dump.data)
        if cause := max(self.helpers.answers()):
            raise UnsupportedError(f"a helper cannot load the model ({cause})")
        if model.adapter:  # The helpers' copy has had no step, and all ranks must agree on that.
            model = watching.watch_anew(model)
        adopt(model)
        self._open(model, copy.number, dump.storages)
        self.copies[model] = copy
        self._report_costs(model, sum(x.nbytes for x in dump.storages))
        return model

    def drop_copy(self, model: WatchedModel) -> None:
        if self.copies.pop(model, None):
            turn.close_job(model)

    def drop_offloaded_copies(self, called: WatchedModel) -> None:
        """Frees the helpers' GPUs of the large models that the script has moved off its own."""
        for model, copy in list(self.copies.items()):
            if (
                model is not called
                and copy.gpu_bytes
                and tree.device_of(model.module).type == "cpu"
            ):
                device = streams.device_of(torch.device("cpu"))
                if copy.gpu_bytes > _LARGE_SHARE * room.size_of_gpu(device):
                    self.drop_copy(model)

    def _report_costs(self, model: WatchedModel, nbytes: int) -> None:
        name = type(model.module).__name__
        own = sum(x.nbytes for x in (*model.module.parameters(), *model.module.buffers()))
        if nbytes - own > max(_LARGE_EXTRAS, own / 4):
            model.say_once(
                f"each helper holds more than the weights of {name}: its code can reach "
                f"{format_size(nbytes - own)} of other tensors, as through a hook or a reference"
            )
        key = next(model.module.children(), model.module)  # The module's twin may be a new one.
        self._counts[key] = self._counts.get(key, 0) + 1
        if self._counts[key] > _USUAL_COPIES:
            model.say_once(
                f"the helpers keep needing new copies of {name}, which takes time. Between its "
                "calls, the script changes its modules, hooks or devices, or a value of a library, "
                "or it calls another model that shares a module with this one"
            )

    def _open(self, model: WatchedModel, number: int, storages: list[torch.Tensor]) -> None:
        """Opens the job on another thread, since nothing can end NCCL's wait for a dead rank."""
        self._become_rank()
        if torch.cuda.is_initialized():
            torch.cuda.synchronize()  # That thread has another stream.
        errors: list[Exception] = []

        def open_job() -> None:
            try:
                turn.open_job(model, storages)
            except Exception as error:
                errors.append(error)

        self.order("open", number)
        thread = threading.Thread(target=open_job, name="seqsync copy", daemon=True)
        thread.start()
        polls = 0
        while thread.is_alive() and polls < _POLLS_AFTER_LOSS:  # Its own waits have deadlines.
            thread.join(_POLL_SECONDS)
            if self.helpers.loss:
                polls += 1
                _end_waits(self.helpers.loss)
        if errors:
            self.helpers.look(_POLL_SECONDS)
            self.helpers.give_up(f"the helpers' job cannot start ({errors.pop()})")
        self.helpers.check()

    def _become_rank(self) -> None:
        if self._is_rank:
            return
        self._is_rank = True
        turn.become_rank(0, self.helpers.size, _Store(self.helpers))
        self.helpers.on_loss = _end_waits
        # The ranks leave their jobs together, and then the script waits for its helpers.
        atexit.register(self.helpers.close)
        _session.after_exit.append(self.helpers.stop)


class _Store(LocalStore):
    """Ends a wait for a helper that has died."""

    def __init__(self, helpers: Helpers) -> None:
        super().__init__(f"/proc/self/fd/{helpers.store}")
        self._helpers = helpers

    def check(self, keys: list[str]) -> bool:
        self._helpers.check()
        return super().check(keys)


def _end_waits(cause: str) -> None:
    jobs.abort_all(Error(cause, "WORKER_LOST"))


_scripts: list[_Script] = []  # that of this process


def install(helpers: Helpers, has_gpus: bool, splits_trials: bool) -> None:
    """Has these `helpers` serve the calls of this process from now on."""
    if not _scripts:
        private_names.HELPERS.check()
        _scripts.append(_Script(helpers, has_gpus, splits_trials))
        routes.use_router(_OrderingRouter)


def adopt(model: WatchedModel) -> None:
    """Has `model` order its helpers in the place of meeting other ranks."""
    if not isinstance(model.failures, _ScriptFailures):
        shown = model.failures.obstacles
        model.failures = _ScriptFailures(model)
        model.failures.obstacles = shown
        model.meetings = _Orders(model, model.failures)


class _OrderingRouter(routes.Router):
    """Takes a call of the script along its route."""

    def _choose(self) -> routes.Route:
        (script,) = _scripts
        model = self._model
        adopt(model)
        if why := self._why_whole(script):
            return self._alone(why)
        _load_if_offloaded(self._module)
        try:
            obstacles.check_layers(self._module)
        except ObstacleError as obstacle:
            return routes.RunAsScript(obstacle.copy())
        self._shape = tokens.Shape.of(self._inputs, 0)
        model.short_calls.input_sizes = self._shape.sizes
        found = fitting_facts.assess(model, self._module, self._inputs, self._shape)
        self._state.fit_reason, self._state.memory = found.fit.reason, found.memory
        if not found.fit.is_whole:
            return routes.Meet()
        with script.lock:
            if reason := self._why_turn(script, found):
                self._state.fit_reason = reason
                return routes.Meet()
        if model.adapter is None:
            return self._alone(Why(found.fit.reason))
        heads = heads_to_defer(model, self._module) if found.fit.defers_logits else ()
        plan = TurnPlan([], [0], heads, [(0, 0)] * script.helpers.size, found.fit.may_fail)
        return self._whole_on_all(Why(found.fit.reason), plan)

    def _why_whole(self, script: _Script) -> Why | None:
        """Returns why the call takes no turn, whatever memory and time it needs."""
        model = self._model
        place = joining_facts.place_of_call(self._module)
        if place.in_transform:
            return Why(Reason.IN_TRANSFORM)
        if not self._has_gradients and model.run.calls() == "training":
            return Why(Reason.ONLY_TRAINING)
        if reason := joining_facts.why_not_long(model.run, model, self._module, self._inputs):
            return Why(reason)
        if place.in_checkpoint or place.in_reentrant_checkpoint:
            return Why(Reason.CHECKPOINTED)
        if script.helpers.loss:
            return Why(Reason.NO_HELPERS, script.helpers.loss)
        device = tree.device_of(self._module, tensors_of(self._inputs).values())
        if (device.type == "cuda") != script.has_gpus:
            return Why(Reason.OTHER_DEVICE, str(device))
        return None

    def _why_turn(self, script: _Script, found: fitting_facts.Assessment) -> Reason | None:
        """Returns why a call that fits whole takes a turn all the same."""
        model = self._model
        if found.fit.reason is Reason.BELOW_LIMIT or not found.fit.may_balance:
            return None
        if script.splits_trials and fitting_facts.is_trial(model, self._module):
            return Reason.TRIAL
        if joining_facts.thread.vae_call or script.threads() < torch.get_num_threads():
            return None
        if model not in script.copies:  # whose job has the planner
            return Reason.UNMEASURED if model.adapter else None
        costs = [self._cost(found), *[Cost()] * (script.helpers.size - 1)]
        try:
            ranks, *_ = model.short_calls.planner().plan(costs, [True] * len(costs))
        except Error:  # as when the daemon has been restarted
            script.drop_copy(model)
            return None
        return Reason.FASTER if ranks > 1 else None

    def _cost(self, found: fitting_facts.Assessment) -> Cost:
        nbytes = sum(x.nbytes for x in tensors_of(self._inputs).values())
        if self._has_gradients:  # The gradients come to the script, and the new weights go back.
            nbytes += 2 * sum(p.nbytes for p in tree.parameters(self._module) if p.requires_grad)
        cost = fitting_facts.cost_for_balance(self._model, self._module, found, self._shape, nbytes)
        passes = 3 if self._has_gradients else 1  # A backward pass takes the host twice as long.
        return cost._replace(overhead_ns=cost.overhead_ns * passes // 3)

    def _is_long(self) -> bool:
        """The script hears of lost helpers also if its calls fit, since they may get slower."""
        return super()._is_long() or bool(_scripts[0].helpers.loss and self._has_many_tokens)

    def _accepted(self) -> routes.Route:
        self._state.fit_reason = Reason.TOO_LARGE
        return routes.Meet()

    def _watch_inside(self, obstacle: ObstacleError) -> bool:
        """Lets only the backbones of a call try turns, since each turn compares all it reaches."""
        if obstacle.inside is Inside.NOTHING or joining_facts.thread.vae_call:
            return False
        return any(vars(x).get(MARK) for x in parts.backbones(self._module))

    def _ending_meeting(self) -> contextlib.AbstractContextManager[None]:  # type: ignore[override]
        return contextlib.nullcontext()  # Nothing waits for the script between the passes.

    def _take_turns(self) -> Whole | routes.Result:
        (script,) = _scripts
        if obstacle := self._model.failures.obstacles.expected(self._module):
            raise obstacle.copy()
        self._model.run.start()  # which raises if a variable has a wrong value
        device = streams.device_of(tree.device_of(self._module))
        try:
            arguments = request.pack_arguments(self._inputs, device)
            order = orders.describe(self._model, self._call, arguments, device)
        except UnsupportedError as error:
            raise ObstacleError(Reason.UNSUPPORTED, error, Inside.BACKBONES) from None
        with script.ordering():
            outcome = self._attempt(script, order, arguments)
            if isinstance(outcome, ObstacleError) and outcome.why.reason is Reason.NEW_COPY:
                self.log(CallRoute.COPY, outcome.why)
                outcome = self._attempt(script, order, arguments)
        if isinstance(outcome, routes.Result):
            return outcome
        if not isinstance(outcome, _CopyInUseError):  # which says nothing about later calls
            is_lasting = self._state.is_obstacle_lasting
            self._model.failures.obstacles.add(self._module, outcome, is_lasting)
        raise outcome

    def _attempt(
        self, script: _Script, order: orders.CallOrder, arguments: Packed
    ) -> routes.Result | ObstacleError:
        """Runs the forward pass in a turn, or returns why that has failed."""
        state = self._state
        has_served = False
        try:
            copy = self._copy(script)
            has_served = copy.has_served
            with contextlib.suppress(turn.StaleCopyError):
                return self._run_turn(script, copy, order, arguments)
            copy.check_replaceable()
            script.drop_copy(self._model)
            obstacle = ObstacleError(
                Reason.NEW_COPY, "its modules, functions or shapes have changed"
            )
        except _CopyInUseError as error:
            obstacle = _CopyInUseError(*error.why)
        except Exception as error:
            obstacle = _give_up(self._model, state, error)
            if isinstance(error, CannotUndoError) or state.phase is Phase.ENDED:
                raise  # The script may have got some of the turn's changes.
            if has_served and obstacle.why.reason is Reason.TURN_FAILED:
                obstacle = ObstacleError(Reason.NEW_COPY, obstacle.why)
        state.obstacle = state.rewind = state.offer = None
        if state.phase is not Phase.NEW:
            state.move_to(Phase.NEW)
        return obstacle

    def _copy(self, script: _Script) -> _Copy:
        """Returns the helpers' copy of the model, after sending one if necessary."""
        script.helpers.check()
        script.drop_offloaded_copies(self._model)
        referred = pack(self._inputs, "an argument").references
        classes = [x for x in referred if isinstance(x, type) or hasattr(x, "__code__")]
        copy = script.copies.get(self._model)
        if copy is None or not copy.classes.issuperset(classes):
            if copy:
                copy.check_replaceable()
            reach = Reach(self._module, is_for_helpers=True)
            if cause := reach.obstacle or (reach.outlet and f"it may write to a {reach.outlet}"):
                raise ObstacleError(Reason.UNSUPPORTED, cause)
            known = copy.classes if copy else set()
            del copy, reach
            self._model = script.send_copy(self._model, [*known.union(classes)])
            self._state.model = self._model
        return script.copies[self._model]

    def _run_turn(
        self, script: _Script, copy: _Copy, order: orders.CallOrder, arguments: Packed
    ) -> routes.Result:
        state, model = self._state, self._model
        number = next(script.numbers)
        model.line = order.line
        script.order("call", number, copy.number, script.process(), order)
        prepared = turn.prepare(state, model, self._call, self._inputs, arguments, copy, number)
        assert state.fit_reason
        self.log(CallRoute.TURN, Why(state.fit_reason))
        call = _OrderedCall(*prepared)
        script.drop_with(call, number)
        copy.calls.add(call)
        try:
            result = call.run()
        except BaseException:
            call.swapped.restore()
            raise
        copy.has_served = True
        model.count_call(self._module, call.passes.plan)
        return routes.Result(result)


def _load_if_offloaded(module: nn.Module) -> None:
    """Runs the hook of `enable_model_cpu_offload` now, as the call first would.

    It also moves the previous model to the host, which frees memory here and on the helpers.
    """
    hook: Any = vars(module).get("_hf_hook")
    if (type(hook).__module__, type(hook).__name__) == ("accelerate.hooks", "CpuOffload"):
        hook.pre_forward(module)


def _give_up(model: WatchedModel, state: CallState, error: Exception) -> ObstacleError:
    """Ends the model's job, in which the helpers may wait, and returns why the turn has failed."""
    (script,) = _scripts
    remote_cause = ""
    if model in script.copies:
        remote_cause = model.runtime.jobs.current.session.remote_cause
        model.failures.abort(error)
        script.drop_copy(model)
    failures.free_activations(error)
    if isinstance(error, Error) and error.code == "WORKER_LOST":
        script.helpers.look(_POLL_SECONDS)
    if script.helpers.loss:
        return ObstacleError(Reason.NO_HELPERS, script.helpers.loss)
    if isinstance(error, ObstacleError):
        return error.copy()
    if why := error.why if isinstance(error, NeedsAllBatches) else state.obstacle:
        return ObstacleError(*why)
    if isinstance(error, torch.cuda.OutOfMemoryError) or ": OutOfMemoryError: " in remote_cause:
        return ObstacleError(Reason.SHORT_OF_MEMORY)
    cause = str(error) if isinstance(error, Error) else f"{type(error).__name__}: {error}"
    return ObstacleError(Reason.TURN_FAILED, remote_cause or cause)


class _OrderedCall(turn.HelpedCall):
    """Orders its own backward pass."""

    def __init__(self, passes: Passes, reach: Reach) -> None:
        super().__init__(passes, reach)
        self._step = training.steps
        self._layers = self._present_layers()

    def _present_layers(self) -> list[tuple[str, nn.Module]]:
        return list(tree.named_modules(self._request.module, ""))

    @property
    def awaits_backward(self) -> bool:
        """After a step of the optimizer, a script no longer differentiates an earlier call."""
        is_open = self.state.phase is Phase.RELEASED and not self._has_had_backward
        return is_open and self._request.has_gradients and self._step == training.steps

    def backward(self, grads: Grads) -> Grads:
        with _scripts[0].ordering():
            return super().backward(grads)

    def _check_repeatable_whole(self, reason: str) -> None:
        super()._check_repeatable_whole(reason)
        if _scripts[0].is_interrupted:
            raise Error("the script has left its backward pass")
        if self._layers != self._present_layers():
            raise UnsupportedError(
                f"the call at {self.passes.line} must be repeated unsplit, since {reason}. But "
                "the script has changed the model's layers since; do that after backward()"
            )
        self.swapped.restore()

    def _why_alone_in_backward(self) -> str | None:
        (script,) = _scripts
        if self.model not in script.copies:
            return script.helpers.loss or "the helpers have had to drop their copy of the model"
        if self._request.state.weights.changed():
            return "the script has changed weights since the call"
        return None

    def _begin_backward(self) -> None:
        (script,) = _scripts
        copy = script.copies[self.model]
        script.order("backward", self.passes.number, copy.number, script.process())
        super()._begin_backward()


class _Orders(Meetings):
    """Answers the offers of a model in the helpers' place."""

    def offer(self, module: nn.Module, needs_turns: bool, *_: Any, **__: Any) -> OfferResult:
        return OfferResult(_scripts[0].helpers.loss, needs_turns)

    def offer_backward(
        self, number: int, line: str, reason: Meeting = Meeting.BACKWARD
    ) -> OfferResult:
        return OfferResult("helpers serve only backward()")


class _ScriptFailures(turn.OwnFailures):
    def restart(self, state: CallState, error: Exception) -> ObstacleError | None:
        assert isinstance(self._model, WatchedModel)
        self.graph_version += 1
        obstacle = _give_up(self._model, state, error)
        return None if isinstance(error, CannotUndoError) else obstacle
