"""Balances the calls of ranks whose inputs have different sizes.

At each training call, the ranks exchange what their calls will cost (cost.py), and the daemon gives
each call a subgroup of ranks (plan.py). A rank then computes its part of the split calls in its
subgroups (shared_call.py), and last its own call, if that stays whole:

    rank 0, a long clip:   | clip of rank 0 | clip of rank 1 |
    rank 1, a short clip:  | clip of rank 0 | clip of rank 1 |
    rank 2, an image:      | clip of rank 0 | image |
    rank 3, an image:      | clip of rank 0 | image |

The backward pass has the opposite order. So the ranks of a subgroup complete each gradient in the
same call, and start to average it at the same point between their collectives.

Pickled models contain the name `SeparateAdapter`.
"""

from __future__ import annotations

import dataclasses
import functools
import weakref
import zlib
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor, nn

from seqsync._patching import patched
from seqsync.errors import UnsupportedError, warn
from seqsync.torch._core.averaging import ddp_order
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat
from seqsync.torch._models.adapter import Adapter, family_of
from seqsync.torch._models.arguments import by_name
from seqsync.torch._models.call import cost, unsplit_call
from seqsync.torch._models.explain.record import StepRecord
from seqsync.torch._models.sending.packing import Packed, pack
from seqsync.torch._models.verification.comparison import Comparison, NothingSplitError
from seqsync.torch._models.wrap import Args, Kwargs, Wrapping
from seqsync.torch._modes.separate import obstacles, plan, shared_call
from seqsync.torch._modes.separate.graph import Chain
from seqsync.torch._modes.separate.subgroups import Subgroups


class _RankCall(NamedTuple):
    """Describes the call that this rank's script has made."""

    module: nn.Module
    path: str  # of the module
    args: Args
    kwargs: Kwargs
    sizes: cost.Inputs
    packed: Packed | None  # the arguments, unless there is an obstacle
    obstacle: str | None


class SeparateAdapter(Adapter):
    """Routes the calls of a model with `per_rank_batches="separate"`."""

    is_helping = False  # the running call is that of another rank
    _has_trained = False  # a call has built a graph, which a frozen model may do too
    _splits_all: bool | None = None  # `verify` sets it, in place of the daemon's plan

    @functools.cached_property
    def subgroups(self) -> Subgroups:
        return Subgroups(self.context)

    @functools.cached_property
    def record(self) -> StepRecord:
        record = StepRecord(on_end=weakref.WeakMethod(self.explain_first_step))
        record.has_warned = True  # a step with whole calls is not meant to save memory
        return record

    @functools.cached_property
    def costs(self) -> cost.CostModel:
        return cost.CostModel()

    @functools.cached_property
    def _trials(self) -> dict[tuple[str, bool], str | None]:
        """Returns the obstacle of each module's first call, by its path and its training mode."""
        return {}

    def install(self) -> None:
        obstacles.check_not_sharded(self.context.module)
        super().install()

    def verify(self, model: nn.Module, step: Callable[[], Tensor]) -> str:
        # Later plans must not depend on what these calls show.
        with patched(self, "_trials", dict(self._trials)), patched(self, "costs", cost.CostModel()):
            return super().verify(model, step)

    def _comparison(self, model: nn.Module, step: Callable[[], Tensor]) -> Comparison:
        """Compares whole calls with calls that are each split over all ranks."""
        return dataclasses.replace(
            super()._comparison(model, step),
            unsplit=lambda: patched(self, "_splits_all", False),
            split=lambda: patched(self, "_splits_all", True),
            is_own_call=lambda: not self.is_helping,
        )

    def run(self, module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
        if compat.in_backward():  # a checkpoint repeats a part of a whole call
            with patched(self, "in_unsplit_call", True):
                return (yield args, kwargs)
        self.subgroups.after_backward.close()
        in_transform = compat.in_transform() or compat.in_forward_ad()
        is_around_root = module not in self.roots and self.roots[0] in module.modules()
        if self.suspended or in_transform or is_around_root:
            return (yield from super().run(module, args, kwargs))

        inputs = by_name(module.forward, args, kwargs)
        if not torch.is_grad_enabled():  # ranks may evaluate different numbers of batches
            reason: str | None = unsplit_call.NO_WARNING
        elif module not in self.roots:
            reason = unsplit_call.reason_for_submodule(self, module, inputs)
        elif compat.in_checkpoint():
            reason = "it is checkpointed as a whole; checkpoint its layers"
        else:
            reason = None
        if reason is not None:
            unsplit_call.prepare(self, inputs, reason)
            return (yield from unsplit_call.run(self, module, args, kwargs, reason))

        obstacles.check_not_sharded(self.context.module)
        try:
            self.verify_first_call(module, args, kwargs)
        except NothingSplitError:  # training goes on as under DDP
            warn("SEQSYNC_VERIFY has compared nothing, since the first call could not be split")
        self.context.runtime.note_call(self.per_rank, inputs)
        try:
            return (yield from self._run_step(self._describe(module, args, kwargs)))
        except BaseException as error:
            self.subgroups.abort(error)
            raise

    def keep_whole(self, path: str, module: nn.Module, obstacle: str) -> None:
        """Has later calls of `module` stay whole, since a split one has shown an `obstacle`."""
        self._trials[path, module.training] = obstacle

    def _describe(self, module: nn.Module, args: Args, kwargs: Kwargs) -> _RankCall:
        path = next(name for name, x in self.context.module.named_modules() if x is module)
        inputs = by_name(module.forward, args, kwargs)
        obstacle = (
            self._trials.get((path, module.training))
            or family_of(module).why_unsplit(inputs)
            or obstacles.in_module(module)
        )
        if obstacle is None and (path, module.training) in self._trials:  # which may refuse them
            obstacle = obstacles.in_parameters(self.context)
        packed = None
        if obstacle is None:
            try:
                packed = pack((args, kwargs), "an argument", to_send=True)
            except UnsupportedError as error:
                obstacle = str(error)
        sizes = cost.Inputs.of(path, tensors_of(inputs))
        return _RankCall(module, path, args, kwargs, sizes, packed, obstacle)

    def _run_step(self, own: _RankCall) -> Wrapping:
        """Runs the calls of all ranks, in a step that carries the gradient buckets. Collective."""
        self.subgroups.prepare()
        group = self.context.runtime.group
        self.context.runtime.backward.gradients.may_overlap = False
        with self.context.step([group.size], placement="contiguous") as step:
            self.subgroups.open_communicators()
            planned = self._plan(own)
            owners = [owner for owner in plan.order(planned) if group.rank in planned[owner]]
            if owners:
                result = yield from self._run_with_others(own, planned, owners)
            else:
                result = yield from self._run_whole(own)
            step.state.awaits_backward = True  # on all ranks, whatever their outputs are
            for x in _output_tensors(result):
                if x.grad_fn:
                    step.state.watch(x)
                    self._has_trained = True
        return result

    def _plan(self, own: _RankCall) -> list[range]:
        """Returns the subgroup that computes the call of each rank. Collective."""
        runtime = self.context.runtime
        group = runtime.group
        is_ready = own.obstacle is None and (own.path, own.module.training) in self._trials
        kind = zlib.crc32(repr((own.path, _autocast_dtype(runtime.device))).encode())
        rows = group.numbers(is_ready, kind, *self.costs.predict(own.sizes, own.module))
        readiness, kinds, *_ = zip(*rows, strict=True)
        is_uniform = len(set(kinds)) == 1
        if not is_uniform:
            text = "runs unsplit: the ranks call different modules, or differ in autocast"
            self.warn_once(text, trains=self._has_trained)
        if group.size == 1 or not is_uniform or not all(readiness) or self._splits_all is False:
            return [range(rank, rank + 1) for rank in range(group.size)]
        if self._splits_all:
            return self.subgroups.admit([range(group.size)] * group.size)
        costs = [cost.Cost(*row[2:]) for row in rows]
        planned = plan.plan(runtime.jobs.current, group, costs, self.context.speeds, runtime.device)
        return self.subgroups.admit(planned)

    def _run_with_others(self, own: _RankCall, planned: list[range], owners: list[int]) -> Wrapping:
        """Takes part in the split calls of `owners`, and returns the result of this rank's call."""
        assert own.packed
        runtime = self.context.runtime
        rank = runtime.group.rank
        # No code of the model runs in between, so no rank waits to join one that has failed.
        subgroups = [self.subgroups.open(planned[owner]) for owner in owners]
        # A call may skip a parameter that another uses, so that the ranks' graphs differ.
        delay_buckets = ddp_order.delay_buckets() if runtime.device.type == "cuda" else None
        chain = Chain(own.packed.tensors, runtime.device)
        model = shared_call.SharedModel(self, self.subgroups, self.costs, self.keep_whole)
        results = {}
        for owner, subgroup in zip(owners, subgroups, strict=True):
            call = shared_call.run(model, own.module, own.path, subgroup, owner, own.packed, chain)
            with patched(self, "is_helping", owner != rank):
                results[owner] = yield from call
        if rank not in results:
            results[rank] = yield from self._run_whole(own)

        packed = pack(results[rank], "an output")
        outputs = [chain.end_in(x) for x in packed.tensors]
        if delay_buckets:
            outputs = list(map(delay_buckets, outputs))
        return packed.unpack(outputs)

    def _run_whole(self, own: _RankCall) -> Wrapping:
        key = own.path, own.module.training
        trial = None
        if own.obstacle:
            reason = own.obstacle
        elif key not in self._trials:
            trial = obstacles.Trial(self.context, own.module, (own.args, own.kwargs))
            reason = "the first call counts the work"
        else:
            reason = "the plan leaves it on this rank"
        counter = self.costs.counting(own.sizes, own.module)
        with patched(self, "has_warned", True):
            call = unsplit_call.run(self, own.module, own.args, own.kwargs, reason, counter)
            result = yield from call
        if own.obstacle:
            text = f"runs unsplit on all ranks, as under DDP: {own.obstacle}"
            self.warn_once(text, trains=unsplit_call.has_graph(result))
        if trial:
            self._trials[key] = trial.obstacle(result)
        return result


def _output_tensors(result: object) -> list[Tensor]:
    try:
        return pack(result, "an output").tensors
    except UnsupportedError:
        return list(tensors_of(result).values())


def _autocast_dtype(device: torch.device) -> torch.dtype | None:
    is_enabled = torch.is_autocast_enabled(device.type)
    return torch.get_autocast_dtype(device.type) if is_enabled else None
