"""Runs an outermost call of a watched model: in turns, whole, or as the script's code.

If a call cannot take turns, as when it gathers its loss over the ranks, it runs as the script's
code. The calls of its backbones or of its layers then take them.

See Note [Which calls take turns] in rule.py.
"""

from __future__ import annotations

import contextlib
import threading
import zlib
from collections.abc import Sequence

import torch
from torch import nn

from seqsync._patching import patched
from seqsync.errors import Error
from seqsync.torch._core import streams
from seqsync.torch._core.averaging import experts
from seqsync.torch._core.consistency import differences
from seqsync.torch._core.gpu.allocator import allocator_bytes
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat
from seqsync.torch._internals.tree import device_of
from seqsync.torch._models import wrap
from seqsync.torch._models.arguments import by_name
from seqsync.torch._models.batch_loop import wrappers
from seqsync.torch._models.module_tree import is_trainable
from seqsync.torch._models.unsplit_call import has_long_input
from seqsync.torch._models.wrap import Args, Kwargs, Method, Wrapping
from seqsync.torch._sharded.call import source_line
from seqsync.torch._split import phases
from seqsync.torch._split.calls import fitting, large_arguments, parts, rule
from seqsync.torch._split.calls.beginning import begin
from seqsync.torch._split.memory import note
from seqsync.torch._split.model import failures
from seqsync.torch._split.model.watched import MARK, WatchedModel
from seqsync.torch._split.outputs import caches
from seqsync.torch._split.phases import CallState, OfferTerms, Phase
from seqsync.torch._split.short import head, tokens
from seqsync.torch._split.short.limits import Fit
from seqsync.torch._split.short.planner import TurnPlan
from seqsync.torch._split.state.large.lending import LargeCache
from seqsync.torch._split.state.reach import Reach
from seqsync.torch._split.state.saved import SavedState
from seqsync.torch._split.turns.relay import CallInTurns, NeedsAllBatches
from seqsync.torch._split.waiting import holding, obstacles, offers, signals
from seqsync.torch._split.waiting.lockstep import Lockstep
from seqsync.torch._split.waiting.obstacles import Inside, ObstacleError

_NEEDS_VARIABLE = (
    "by default only training calls are split if the weights or gradients are sharded; if this "
    "call needs too much memory and all ranks make it, set SEQSYNC_SPLIT_CALLS=all"
)
_OTHER_WEIGHTS = "the ranks have different weights in it"
_NOT_OFFERED = (
    "it is no training call, and either SEQSYNC_SPLIT_CALLS is training or this is not the main "
    "thread"
)
_NOT_WORTH_OFFERING = "it has short samples or a KV cache, or is a part of a frozen model"
_OWN_PARALLELISM = "if the model has its own sequence parallelism, turn that off"


def route(called: nn.Module, method: Method, args: Args, kwargs: Kwargs) -> Wrapping:
    """Runs an outermost call of the module `called`. A turn runs it through `method`."""
    model: WatchedModel = vars(called)[MARK]
    caches.complete((*args, *kwargs.values()))
    # A release in the midst of the call's own collectives would be too late.
    if phases.of_process(Phase.HOLDING, Phase.RETURNED) and model.gathers:
        holding.release("another call")
    with phases.new_call(model) as state:
        if not _may_take_turns(model):
            state.move_to(Phase.WHOLE)
            return (yield args, kwargs)
        model.run.find_models()
        return (yield from _Route(state, called, method, args, kwargs).run())


def _may_take_turns(model: WatchedModel) -> bool:
    """Returns False for a call that always runs whole, such as one that is being traced."""
    is_rank = offers.are_possible()
    if not (torch.is_grad_enabled() or is_rank) or rule.is_traced() or not model.is_on():
        return False
    return not (model.adapter and model.adapter.is_inside_unsplit)


def _enter_layer(layer: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    """Wraps the call of a layer, which takes turns only inside a call that cannot."""
    is_watched = vars(layer).get(MARK) and phases.of_thread(Phase.AS_SCRIPT)
    if not is_watched or rule.is_inside_call() or compat.in_backward():
        return (yield args, kwargs)
    method = yield from wrap.wrapped_method()
    return (yield from route(layer, method, args, kwargs))


@wrap.in_graphs(_enter_layer)
def _enter_layer_in_graph(_: nn.Module, method: Method, args: Args, kwargs: Kwargs) -> object:
    return method(*args, **kwargs)


class _Route:
    """Chooses the route of one call. Its methods yield to run the call as in the plain run."""

    def __init__(
        self, state: CallState, called: nn.Module, method: Method, args: Args, kwargs: Kwargs
    ) -> None:
        self._state = state
        self._model: WatchedModel = state.model
        self._module = wrappers.unwrap(called)
        self._is_of_wrapper = called is not self._module
        self._method = method
        self._arguments = args, kwargs
        self._inputs = by_name(self._module.forward, args, kwargs)
        self._has_gradients = torch.is_grad_enabled()
        self._is_layer = self._module in self._model.layers
        self._step = rule.thread.step
        self._trains_in_eval_mode = False  # as it seems, before the first backward pass
        self._offered = rule.thread.vae_call.part if rule.thread.vae_call else self._module
        self._name = type(self._module).__name__
        self._whole: note.Situation | None = None  # says why the call has no turn

    def run(self) -> Wrapping:
        try:
            return (yield from self._choose())
        except RuntimeError as error:
            note.add_in_call(error, self._model, self._whole)
            raise

    def _choose(self) -> Wrapping:
        if compat.in_transform() or compat.in_forward_ad():
            self._warn("it is inside a forward-mode derivative or a transform of torch.func")
            return (yield from self._run_whole())
        if reason := self._model.reducer.why_not_here() or self._model.reducer.why_never():
            self._note_whole(reason)
            if self._has_gradients:
                self._warn(reason)
            elif rule.can_offer(self._model.run):
                self._warn_if_long(reason)
            return (yield from self._run_whole())
        if not self._has_gradients or self._is_layer or self._model.is_found:
            return (yield from self._run_offered(None))
        if compat.in_backward():
            return (yield from self._run_offered(None))
        outer = phases.of_thread(Phase.IN_DDP, Phase.AS_SCRIPT)
        is_wrapped = self._is_of_wrapper or (outer is not None and outer.model is self._model)
        doubt = rule.doubt(self._model, self._module, is_wrapped, self._inputs)
        # A background thread may make such calls too, to evaluate while the main one trains.
        kind = self._module, doubt, threading.current_thread() is threading.main_thread()
        if doubt and self._step:
            return (yield from self._run_offered(None))
        if doubt and kind not in self._model.trained_anyway:
            return (yield from self._run_doubtful(kind, doubt))
        self._model.may_train_in_eval_mode &= bool(doubt)
        if obstacle := self._obstacle_around():
            return (yield from self._run_as_script(obstacle))
        return (yield from self._run_together())

    def _obstacle_around(self) -> ObstacleError | None:
        """Returns an obstacle that lies in the way in which the script makes the call."""
        if obstacles.is_redirected(self._module):
            reason = "its step calls no module with a stack of layers"
            return ObstacleError(reason, Inside.BACKBONES)
        is_reentrant = self._state.offer is not None and self._state.offer.is_checkpointed
        if not is_reentrant and compat.in_checkpoint():
            return ObstacleError(obstacles.CHECKPOINTED, Inside.NOTHING)
        return None

    def _run_doubtful(self, kind: object, doubt: str) -> Wrapping:
        """Offers a call that may not train. Later ones of its `kind` wait, if it turns out to."""
        model = self._model
        count = model.planned_calls
        # A script may turn dropout off in this way. Without sharding, any offer gets its turns.
        if doubt == rule.IN_EVAL_MODE and model.communicates:
            has_experts = bool(experts.layers_of(model.module))  # whose collectives have no vote
            self._trains_in_eval_mode = model.may_train_in_eval_mode and not has_experts
        result = yield from self._run_offered(kind)
        if self._state.phase in phases.AWAITING_BACKWARD:  # its own backward pass notes the kind
            return result
        was_planned = model.planned_calls > count

        def notice(_: object) -> None:
            if kind not in model.trained_anyway and not was_planned:
                name = type(model.module).__name__
                model.warn_of_whole(f"{name} ran unsplit, since {doubt}; later calls are split")
            model.trained_anyway.add(kind)

        with compat.without_subclasses():
            for x in tensors_of([result]).values():
                if x.grad_fn is not None:
                    x.register_hook(torch.utils.hooks.unserializable_hook(notice))
        return result

    # Offered calls

    def _run_offered(self, kind: object) -> Wrapping:
        """Runs a call that other ranks may not make. See `OfferTerms` for its `kind`."""
        model = self._model
        if not rule.can_offer(model.run):
            self._note_whole(_NOT_OFFERED)
            return (yield from self._run_whole())
        is_step = obstacles.is_redirected(self._module)
        if not (is_step or self._is_worth_offering()):
            self._note_whole(_NOT_WORTH_OFFERING)
            if self._inputs.get("use_cache") and not self._step:
                self._warn_if_long("it asks for a KV cache with use_cache=True")
            return (yield from self._run_whole())
        can_restart = model.failures.can_restart()
        is_root = self._module is model.module
        is_reentrant = compat.in_backward() or compat.in_custom_function(None)
        is_checkpointed = is_reentrant and is_root and can_restart
        is_trainers_own = self._step is not None and not self._is_layer
        is_common = model.run.calls() == "all" or (is_trainers_own and not model.is_found)
        is_common |= self._trains_in_eval_mode
        self._state.offer = OfferTerms(self._step is not None, is_common, is_checkpointed, kind)
        if obstacle := self._obstacle_around():
            return (yield from self._run_as_script(obstacle))
        reason = model.meetings.why_no_offers
        if not (can_restart or is_trainers_own or is_common):
            reason = _NEEDS_VARIABLE
        if is_reentrant and not is_checkpointed:
            reason = obstacles.CHECKPOINTED
        if reason:
            self._warn_if_long(reason)
            return (yield from self._run_whole())
        return (yield from self._offer())

    def _is_worth_offering(self) -> bool:
        inputs = self._inputs
        if self._trains_in_eval_mode:  # large_arguments.py weighs the cache of a training call
            return has_long_input({k: x for k, x in inputs.items() if not rule.is_cache(k, x)})
        return rule.is_worth_offering(self._model, self._module, inputs)

    def _offer(self) -> Wrapping:
        model = self._model
        holding.release("another call")
        needs_turns = self._step is not None or self._has_gradients or not self._surely_fits()
        line = source_line()
        # No rank can gather weights alone, so calls at different lines are then the same call.
        place = "" if self._step or model.gathers else line
        if self._step:
            seconds = max(compat.group_timeouts(), default=offers.LONG_WAIT_SECONDS)
            result = model.meetings.offer(self._offered, needs_turns, seconds)
        else:
            seconds = offers.LONG_WAIT_SECONDS if self._seems_to_train() else offers.WAIT_SECONDS
            result = model.meetings.offer(self._offered, needs_turns, seconds, line, place)
        if result.needs_turns:
            return (yield from self._run_accepted())
        self._whole = note.short_call(self._name, model)
        if result.why_alone:
            reason = f"other ranks do not make the call at {line}: {result.why_alone}"
            self._warn_if_long(reason)
            self._whole = note.whole_call(self._name, reason, "Make this call on all ranks.")
        if result.may_be_late and model.failures.can_restart():
            if needs_turns or tokens.are_many(self._inputs):
                return (yield from self._run_whole_if_it_fits(place=place))
        return (yield from self._run_whole())

    def _seems_to_train(self) -> bool:
        """Returns whether a backward pass is likely, in which a whole call may not fit."""
        if self._trains_in_eval_mode:
            return self._model.gathers  # or else one rank may make the call alone
        if not (self._has_gradients and (self._model.is_found or self._is_layer)):
            return compat.in_backward()
        if any(x.requires_grad for x in tensors_of(self._inputs).values()):
            return True
        is_first = not self._model.run.has_started
        return self._module.training and (is_first or self._model.adapter is not None)

    def _surely_fits(self) -> bool:
        fit = self._fit()
        return fit.fits_whole and not (fit.may_fail or fit.defers_logits)

    def _fit(self) -> Fit:
        sizes = tokens.sizes_of(self._inputs, 0)
        samples = tokens.samples_in(self._inputs)
        return fitting.fit(self._model, self._module, sizes, samples, False)

    def _run_whole_if_it_fits(self, heads: Sequence[nn.Linear] = (), place: str = "") -> Wrapping:
        """Runs the call whole. If memory runs out, it is offered again to the other ranks."""
        restore_streams = streams.snapshot(device_of(self._module, ()))
        saved = SavedState(Reach(self._module, self._inputs.values()), set(), LargeCache())
        writes = saved.unsaved_writes(self._inputs)
        copies = []
        try:
            # PyTorch does not count the writes to these.
            copies = [(x, x.clone()) for x in tensors_of(self._inputs).values() if x.is_inference()]
            with head.deferring(heads):
                return (yield from self._run_whole())
        except torch.cuda.OutOfMemoryError as error:
            if writes is None or saved.unsaved_writes(self._inputs) != writes:
                raise
            failures.free_activations(error)
            seconds = offers.LONG_WAIT_SECONDS
            if self._model.meetings.offer(self._offered, True, seconds, place=place).why_alone:
                raise
        saved.restore()
        with torch.inference_mode():
            for x, before in copies:
                if not x.equal(before):
                    x.copy_(before)
        del copies
        restore_streams()
        self._state.was_too_large = True
        self._state.move_to(Phase.NEW)
        return (yield from self._run_accepted())

    def _serve_failed_calls(self) -> None:
        """Follows a whole call, and gives a turn to each rank that has run out of memory in it."""
        if self._state.was_too_large:
            return
        if self._model.meetings.offer(self._offered, False, offers.LONG_WAIT_SECONDS).needs_turns:
            self._state.has_result = True
            self._state.move_to(Phase.NEW)
            with contextlib.suppress(ObstacleError, failures.OtherBatchFailed):
                self._take_turns()

    def _run_accepted(self) -> Wrapping:
        model = self._model
        # The ranks may have chosen different models of one class, which must not share a job.
        if model.is_found and not (model.adapter or model.gathers or self._step):
            if not offers.are_equal(_digest_of_weights(model.module)):
                trains = self._has_gradients and is_trainable(model.module)
                self._warn_if_long(obstacles.NEVER_AVERAGED if trains else _OTHER_WEIGHTS)
                return (yield from self._run_whole())
        return (yield from self._run_together())

    # Calls that all ranks make

    def _run_together(self) -> Wrapping:
        """Meets the other ranks, and runs the call in the way on which they agree. Collective."""
        awaits_backward = False
        try:
            result = yield from self._run_as_agreed()
            awaits_backward = self._has_gradients
            return result
        finally:
            if awaits_backward:
                signals.await_backward()
            else:
                self._state.move_to(Phase.ENDED)
                signals.deliver()

    def _run_as_agreed(self) -> Wrapping:
        model = self._model
        self._whole = None
        warned = model.whole_calls
        lockstep = Lockstep() if self._trains_in_eval_mode else None
        try:
            with patched(model.failures, "lockstep", lockstep):
                plan, results = self._take_turns()
        except ObstacleError as found:
            obstacle = ObstacleError(str(found), found.inside)  # without the frames of the turn
        except failures.OtherBatchFailed as found:
            return (yield from self._begin_again(found))
        else:
            if plan is None:
                is_alone = model.whole_calls > warned
                self._note_whole(
                    "other ranks do not make it" if is_alone else "it has no long input"
                )
                return (yield from self._run_whole())
            model.count_call(self._module, plan)
            if results:
                return results.pop()
            self._whole = note.short_call(self._name, model)
            if reason := self._state.why_no_saving:
                return (yield from self._run_with_large_arguments(reason, plan))
            if plan.may_fail:
                result = yield from self._run_whole_if_it_fits(plan.heads)
                self._serve_failed_calls()
                return result
            with head.deferring(plan.heads):
                result = yield from self._run_whole()
            model.short_calls.awaiting.add(result)
            return result
        return (yield from self._run_as_script(obstacle))

    def _run_with_large_arguments(self, reason: str, plan: TurnPlan) -> Wrapping:
        """Runs a training call whole, and lets the allocator check that a turn would not pay."""
        model = self._model
        self._note_whole(reason)
        device = streams.device_of(model.runtime.device)
        before = allocator_bytes(device, "allocated")
        earlier_peak = allocator_bytes(device, "allocated", "peak")
        with head.deferring(plan.heads):
            result = yield from self._run_whole()
        model.short_calls.awaiting.add(result)
        needed = allocator_bytes(device, "allocated") - before
        if (peak := allocator_bytes(device, "allocated", "peak")) > earlier_peak:
            needed = peak - before  # which includes what a checkpointed layer has freed
        limits = model.short_calls.limits(self._module, True)
        limits.exceeds_estimate = large_arguments.would_gain(needed, self._inputs, model.run.size())
        if not limits.exceeds_estimate:
            model.say_once(f"a call of {self._name} runs unsplit, since {reason}")
        return result

    def _take_turns(self) -> tuple[TurnPlan | None, list[object]]:
        """Returns the plan, and the call's result unless all calls are to run whole."""
        state = self._state
        model = self._model
        try:
            call = begin(state, model, self._module, self._method, *self._arguments, self._step)
            if not isinstance(call, CallInTurns):
                return call, []
            call.is_of_wrapper = self._is_of_wrapper
            return call.plan, [call.run()]
        except NeedsAllBatches as found:
            obstacle = ObstacleError(str(found))
        except (ObstacleError, failures.OtherBatchFailed):
            raise
        except Exception as error:
            cause = failures.restart(state, error)
            if cause is None:
                raise
            obstacle = cause
        if self._trains_in_eval_mode:  # The obstacle may be in code that only validation runs.
            model.may_train_in_eval_mode = False
            raise ObstacleError(str(obstacle), Inside.NOTHING)
        is_lasting = state.is_obstacle_lasting or not model.failures.can_restart()
        model.failures.obstacles.add(self._module, obstacle, is_lasting)
        raise ObstacleError(str(obstacle), obstacle.inside)

    def _begin_again(self, failure: failures.OtherBatchFailed) -> Wrapping:
        if self._state.offer and self._model.failures.can_restart():
            return (yield from self._offer())
        try:
            return (yield from self._run_as_agreed())
        except Error as error:
            if error.code != "WORKER_LOST":
                raise
            # The other rank has dropped its model, to begin again with smaller batches.
            raise torch.cuda.OutOfMemoryError(*failure.args) from error

    # Calls without turns

    def _run_whole(self) -> Wrapping:
        self._state.move_to(Phase.WHOLE)
        if self._has_gradients:
            note.step.whole_call = self._whole
        if self._has_gradients or not rule.can_offer(self._model.run):
            return (yield self._arguments)
        with head.deferring_if_large(self._module, self._inputs):
            return (yield self._arguments)

    def _run_as_script(self, obstacle: ObstacleError) -> Wrapping:
        """Runs a call that cannot take turns, and lets the modules inside it try."""
        model = self._model
        self._state.obstacle = None
        reason = str(obstacle)
        if reason.startswith("the collective"):
            reason = f"{reason}; {_OWN_PARALLELISM}"
        if self._watch_inside(obstacle.inside, reason):
            self._whole = note.whole_call(f"{self._name} as a whole", reason)
            explained = model.planned_calls + model.whole_calls
            self._state.move_to(Phase.AS_SCRIPT)
            try:
                result = yield self._arguments
            finally:
                is_explained = model.planned_calls + model.whole_calls > explained
                if not (is_explained or self._state.offer):
                    self._warn(reason)
        else:
            warn = self._warn if self._has_gradients else self._warn_if_long
            warn(reason)
            try:
                result = yield from self._run_whole()
            except Exception:
                model.failures.obstacles.forget_failure(self._module)
                raise
        model.failures.obstacles.note_call(self._module, self._state.obstacle is not None)
        return result

    def _watch_inside(self, inside: Inside, reason: str) -> bool:
        """Watches the modules that may take turns in this call, and returns whether it has any."""
        model = self._model
        # A turn inside a module that gathers its weights would have to gather them again.
        if inside is Inside.NOTHING or compat.is_fsdp(self._module):
            return False
        if rule.thread.vae_call:  # whose layers run for each few frames, and share a cache
            return False
        if inside is Inside.BACKBONES:
            return True
        layers = []
        with_parts = inside is Inside.PARTS_OF_LAYERS
        can_split = rule.can_offer(model.run) and model.reducer.splits_layers
        if can_split and (with_parts or not self._is_layer):
            layers = list(parts.layers(self._module, with_others=with_parts))
        if layers and not self._is_layer:
            model.run.report(f"gives each layer of {self._name} its own turns, since {reason}")
        for layer in layers:
            if not vars(layer).get(MARK):
                model.layers.add(layer)
                vars(layer)[MARK] = model
                wrap.wrap(layer, _enter_layer, compat.CALL_METHOD)
        return any(vars(x).get(MARK) for x in self._module.modules() if x is not self._module)

    def _note_whole(self, reason: str) -> None:
        """Keeps the `reason`, in case that the call runs out of memory."""
        self._whole = note.whole_call(self._name, reason)
        if reason == failures.SHORT_OF_MEMORY:
            self._whole = self._whole._replace(remedy=note.remedy_for_turn(self._model))

    def _warn_if_long(self, reason: str) -> None:
        self._note_whole(reason)
        is_needed = self._step is not None or self._seems_to_train()
        if is_needed or (tokens.are_many(self._inputs) and not self._fit().fits_whole):
            self._warn(reason)

    def _warn(self, reason: str) -> None:
        self._note_whole(reason)
        # That reason holds for all parts of the model, which share one warning.
        name = "the model" if reason == obstacles.NO_LONGER_AVERAGED else self._name
        self._model.warn_of_whole(f"a call of {name} runs unsplit, since {reason}")


def _digest_of_weights(module: nn.Module) -> int:
    named = module.named_parameters()
    weights = {name: p for name, p in named if type(p) is nn.Parameter and not p.is_meta}
    return zlib.crc32(repr(differences.digests(differences.parts_by_name(weights), ())).encode())
