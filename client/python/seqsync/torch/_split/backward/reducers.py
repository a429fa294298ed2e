"""Has DDP, FSDP2 and ZeRO average the gradients of all turns, as they would those of one call.

DDP           accumulates, and averages during the last backward pass
FSDP2         reduces in each pass, since it would otherwise keep whole gradients
HSDP          likewise, but all-reduces between its replicas only in a call's last pass
DeepSpeed     gets each pass through `engine.backward`, as a step of its accumulation
ColossalAI    gets each pass through its optimizer, which reduces it
"""

from __future__ import annotations

import contextlib
import operator
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from seqsync import _patches
from seqsync._patching import TemporaryPatch, calling_first, patched
from seqsync.errors import UnsupportedError, warn
from seqsync.torch._internals import compat, tree
from seqsync.torch._models.layers.module_tree import is_trainable
from seqsync.torch._split import phases
from seqsync.torch._split.backward import ddp_group, zero_partition
from seqsync.torch._split.backward.buckets import IdleBuckets
from seqsync.torch._split.backward.fsdp1_turns import Fsdp1Call
from seqsync.torch._split.backward.gradients import (
    Outputs,
    leaves_of,
    nodes_of,
    stamps_of,
    with_flags,
)
from seqsync.torch._split.waiting import holding

# These are linear in the gradients, up to rounding. So they do not mind how the turns have spread
# a group's gradients over its ranks.
_LINEAR_HOOKS = (
    default_hooks.allreduce_hook,
    default_hooks.bf16_compress_hook,
    default_hooks.fp16_compress_hook,
    powerSGD_hook.batched_powerSGD_hook,
    powerSGD_hook.powerSGD_hook,
)

_HOOKED = "seqsync: the hooks of this DDP"  # a key in the metadata of an autograd node

# A model is not watched through such a wrapper, which would average only the first of its turns.
ddp_copies: weakref.WeakSet[nn.Module] = weakref.WeakSet()


class Reducer:
    """Connects the backward passes of the turns to whatever averages the gradients.

    This base class serves a model without a wrapper, whose gradients FSDP2 or the script averages.
    """

    communicates = False  # in every backward pass, between all ranks
    must_be_called = False  # a call that goes around the wrapper is not a usual training call
    averages_once = False  # for each call, however many backward passes it has
    is_due = False  # a call outside `no_sync` has not been averaged yet
    averages = 0  # that seqsync has begun in DDP's place
    on_average: Callable[[], None] | None = None  # precedes each of those
    is_in_join = False  # of DDP, which drops the gradients that a rank has when it joins
    has_joined_ranks = False  # some have run out of batches there
    splits_layers = True  # they may take turns inside a call that cannot
    kept_share = 1.0  # of the gradients of a turn, which stays on this rank during the next

    def why_never(self) -> str | None:
        """Returns the reason if the ranks must not even meet for a call of the model."""
        return None

    def why_not_here(self) -> str | None:
        """Likewise, for a call at this point of the script."""
        ddp = None if self.must_be_called else compat.running_ddp()
        if ddp is not None and ddp in ddp_copies and torch.is_grad_enabled() and is_trainable(ddp):
            return "its DDP was copied or unpickled; copy the module inside, and wrap that in DDP"
        return None

    def obstacle(self, has_tiles: bool) -> str | None:
        """Returns a reason against turns that only this rank may have."""
        return None

    def begin_call(self) -> None:
        """Prepares for a call for which the ranks meet."""

    def fsdp1_call(self) -> Fsdp1Call | None:
        return None

    def shards(self) -> list[Tensor]:
        """Returns the weights that turns train, and that the model may hide during a call."""
        return []

    def gathered(self) -> list[Tensor]:
        """Returns the leaves that stand for the `shards` in a graph."""
        return []

    def check_ranks(self, world_size: int) -> None:
        """Raises unless the wrapper averages over all ranks."""

    def who_sums(self) -> str:
        """Names that which sums the gradients over the ranks, for the log."""
        return ddp_group.SCRIPTS_GROUP

    def unknown_hook(self) -> str | None:
        """Names a hook that takes part in the average, and may need each rank's own gradients."""
        return None

    def skips_weights(self) -> bool:
        """Returns whether the wrapper does not average the gradient of some trainable weight."""
        return False

    def why_no_buckets(self) -> str | None:
        """Returns a cause and a remedy, unless DDP's buckets can hold the gradients of a turn."""
        return (
            "only DDP has idle buckets for them; use DDP, or shard the gradients over more GPUs "
            "with FSDP2 or ZeRO-2"
        )

    def filling_buckets(self) -> contextlib.AbstractContextManager[None]:
        """Surrounds the backward pass of a turn that does not average. See buckets.py."""
        return contextlib.nullcontext()

    def empty_buckets(self) -> None:
        """Follows the script's backward pass."""

    def note_gradient(self, weight: Tensor) -> None:
        """Notes that the backward pass of a turn has reached `weight`."""

    def is_bypassed(self) -> bool:
        """Returns whether the running call goes around a wrapper that must see it to average."""
        return False

    def end_without_gradients(self) -> None:
        """Follows the last of several turns, in a call of the whole model without gradients."""

    def begin(self, outside: dict[Node, Tensor]) -> None:
        """Prepares for the script's backward pass.

        `outside` has the weights of the model that this pass also reaches outside the call.
        """

    def will_average(self) -> bool:
        """Returns whether the wrapper averages the gradients in the next backward pass."""
        return False

    def can_end_in(self, loss: Tensor) -> bool:
        """Returns whether the last turn may average, if all ranks of the group say so."""
        return True

    def backward(self, loss: Tensor, is_last: bool) -> None:
        """Runs the backward pass of a turn. `is_last` says that the script's runs no other."""
        loss.backward()

    def end(self) -> None:
        """Completes the average after the script's backward pass, if one was due."""

    def scale(self) -> float:
        """Returns the factor that the wrapper would apply to the gradients of the outputs."""
        return 1


class DdpReducer(Reducer):
    """Has DDP accumulate over the turns, and average once in the last one.

    DDP's own reducer is armed by a forward pass, and would average the first turn alone.
    """

    must_be_called = True
    averages_once = True

    def __init__(self, ddp: Any) -> None:
        self._ddp = weakref.ref(ddp)
        self.may_overlap = True  # the average and the last turn; if not, it follows the pass
        self._is_arming = False
        self._stamps: list[tuple[int, int]] = []
        self._order: dict[int, int] = {}  # in which the weights get their gradients, by id
        self._reached: set[int] = set()  # the ids of those that have got one since the average
        self._trained: list[Tensor] = []  # at the latest call. The script may freeze some after it.
        self._buckets = IdleBuckets()
        self._lists_buckets = False
        self._has_marked = False
        self._mark_hooked_nodes()
        self._side_stream = _side_stream(ddp)  # on which DDP was built, until its first call
        self._weight_count = len(self.weights()) if self._side_stream else 0

    @property
    def ddp(self) -> Any:
        return self._ddp()

    def _mark_hooked_nodes(self) -> None:
        """Marks the autograd nodes on which DDP has its hooks. Only DDP keeps them alive."""
        if not self._has_marked and hasattr(self._ddp(), "reducer"):  # `replicate` builds it late
            self._has_marked = True
            with torch.inference_mode(False), torch.enable_grad():
                for p in self.weights():
                    compat.node_of(p).metadata[_HOOKED] = id(self)

    def skips_weights(self) -> bool:
        """A weight gets a new node if it is moved or cast, or had none while it was frozen."""
        self._mark_hooked_nodes()
        return any(compat.node_of(p).metadata.get(_HOOKED) != id(self) for p in self.weights())

    def who_sums(self) -> str:
        ddp = self._ddp()
        return ddp_group.who_sums(ddp) if ddp else super().who_sums()

    def unknown_hook(self) -> str | None:
        ddp = self._ddp()
        for hook in compat.communication_hooks(ddp) if ddp else ():
            if hook not in _LINEAR_HOOKS:
                return str(hook.__qualname__)
        return None

    def why_no_buckets(self) -> str | None:
        if not self.will_average():
            return "they accumulate under no_sync; shard the gradients with FSDP2 or ZeRO-2"
        if getattr(self._ddp(), "gradient_as_bucket_view", False):
            return (
                "the script may still read old gradients in DDP's buckets, with "
                "gradient_as_bucket_view=True; call zero_grad(set_to_none=False)"
            )
        if getattr(self._ddp(), "lazy_bucket_allocation", False):
            return "DDP has no buckets between two averages, with lazy_bucket_allocation=True"
        self._lists_buckets = self._lists_buckets or bool(compat.bucket_slots(self._ddp()))
        if not self._lists_buckets:
            return "DDP does not list its buckets, as with a sparse embedding; remove sparse=True"
        return None

    def filling_buckets(self) -> contextlib.AbstractContextManager[None]:
        return self._buckets.filling(self._ddp())

    def empty_buckets(self) -> None:
        self._buckets.empty()

    def note_gradient(self, weight: Tensor) -> None:
        if isinstance(weight, nn.Parameter) and weight.requires_grad:
            self._order.setdefault(id(weight), len(self._order))
            self._reached.add(id(weight))

    def is_bypassed(self) -> bool:
        return phases.of_thread(phases.Phase.IN_DDP) is None

    def why_never(self) -> str | None:
        option = compat.experimental_option_of_ddp(self._ddp())
        is_static = getattr(self._ddp(), "static_graph", False)
        if is_static and torch.is_grad_enabled() and self.skips_weights():  # see `unarmed`
            option = "a static graph, and weights that were moved, cast or unfrozen after it"
        return option and f"DDP has {option}"

    def check_ranks(self, world_size: int) -> None:
        ddp: Any = self._ddp()
        _check_ranks("DDP", ddp.process_group.size() if ddp else world_size, world_size)

    @contextlib.contextmanager
    def unarmed(self) -> Iterator[None]:
        """Keeps a call of DDP from arming its reducer, and notes whether an average is due."""
        ddp: Any = self._ddp()
        self.empty_buckets()  # after a backward pass that has failed
        if not self.is_due:
            self._trained = self.weights()
        # A static graph would count the passes of all turns in the first step, and then expect as
        # many gradients while it averages. The dynamic one has the same results.
        if ddp.static_graph:
            compat.make_ddp_dynamic(ddp)
            self._follow_new_reducer(ddp)
        if self._side_stream:
            self._leave_side_stream(ddp)

        def end_forward(original: Callable[[object], object], output: object) -> object:
            if self._is_arming:  # the backward pass runs inside the call of DDP
                return original(output)
            syncs = ddp.require_backward_grad_sync
            with (
                patched(ddp, "require_backward_grad_sync", False),
                patched(ddp, "find_unused_parameters", False),
            ):
                output = original(output)
            ddp.require_forward_param_sync = syncs
            self.is_due |= syncs
            return output

        def count_ranks(original: Callable[[object], Any], joinable: object) -> object:
            work = original(joinable)
            if work:
                (count,) = work.get_future().wait()
                self.has_joined_ranks = count.item() < ddp.process_group.size()
            return work

        self.is_in_join = compat.is_ddp_in_join(ddp)
        self.has_joined_ranks = False
        with contextlib.ExitStack() as stack:
            stack.enter_context(_patches.ddp_forward.wrapped(end_forward, of=ddp))
            if self.is_in_join:
                stack.enter_context(_patches.ddp_join.wrapped(count_ranks))
            yield

    def _leave_side_stream(self, ddp: Any) -> None:
        """Has autograd accumulate on the default stream, if the script trains on that one.

        Lightning and Fabric build DDP on a side stream, on which autograd then handles each
        gradient. A turn creates and frees gradients. The allocator keeps each stream's blocks
        apart, and is late to reuse a block that two streams have used.
        """
        stream, self._side_stream = self._side_stream, None
        if _side_stream(ddp):
            return
        has_moved = False
        has_same_weights = self._weight_count == len(self.weights()) and not self.skips_weights()
        if has_same_weights and compat.can_rebuild_reducer(ddp):
            has_moved = compat.move_reducer(ddp, stream, lambda node: _HOOKED in node.metadata)
            self._follow_new_reducer(ddp)
            torch.cuda.empty_cache()  # The first buckets were blocks of the side stream.
        if not has_moved:
            warn(
                "turns may reserve more memory than they need, since DDP was built on a side "
                "stream and the script has used or changed its weights or its reducer before "
                "the first call; build DDP on the default stream",
                key="side stream",
            )

    def _follow_new_reducer(self, ddp: Any) -> None:
        ddp_group.renew(ddp)
        self._has_marked = False
        self._mark_hooked_nodes()

    def begin(self, outside: dict[Node, Tensor]) -> None:
        self.may_overlap = not outside
        self._stamps = stamps_of(self.weights())

    def takes_over_arming(self, native: object) -> bool:
        """Returns whether the script arms this DDP's `native` reducer, and notes that."""
        if self._is_arming or getattr(self._ddp(), "reducer", None) is not native:
            return False
        self.is_due = True
        return True

    @property
    def finds_unused(self) -> bool:
        return bool(getattr(self._ddp(), "find_unused_parameters", False))

    def will_average(self) -> bool:
        return self.is_due or bool(getattr(self._ddp(), "require_backward_grad_sync", False))

    def can_end_in(self, loss: Tensor) -> bool:
        """Returns whether DDP can average during the backward pass of `loss`.

        DDP needs exactly one gradient for each weight. A reentrant checkpoint hides its own.
        """
        return self.is_due and self.may_overlap and self.are_all_in(leaves_of(nodes_of([loss])))

    def are_all_in(self, leaves: dict[Node, Tensor]) -> bool:
        """Returns whether `leaves` has every weight that DDP averages."""
        weights = set(map(id, self.weights()))
        return bool(weights) and weights.issubset(map(id, leaves.values()))

    def backward(self, loss: Tensor, is_last: bool) -> None:
        if is_last:
            self._average(loss)
        else:
            loss.backward()

    def end(self) -> None:
        """Averages the gradients in a pass of their own, unless the last turn has done so."""
        ddp = self._ddp()
        if not (ddp and self.is_due):
            return
        weights = self.weights()
        have_changed = list(map(operator.ne, stamps_of(weights), self._stamps))
        if not any(have_changed):
            return
        weights += [p for p in self._trained if not p.requires_grad]  # DDP waits for these too
        if ddp.find_unused_parameters:
            # DDP counts a weight as used here even if its gradient has gone to a turn's owner.
            weights = [p for p in weights if p.grad is not None or id(p) in self._reached]
        # DDP forms its buckets in the order of the gradients, and a hook sees whole buckets.
        weights.sort(key=lambda p: -self._order.get(id(p), 0))
        with torch.enable_grad(), with_flags((p, True) for p in weights):
            outputs = Outputs(weights)
            self._average(outputs.loss([p.new_zeros(()).expand(p.shape) for p in weights]))
        # DDP would wait for the other weights, which a second backward pass may reach.
        self.is_due = not (ddp.find_unused_parameters or all(have_changed))

    def _average(self, loss: Tensor) -> None:
        with contextlib.ExitStack() as stack:
            if not self.averages:
                stack.enter_context(self._buckets.leaving_cached_blocks(self._ddp()))
            root = stack.enter_context(self.armed(loss))
            root.backward()

    @contextlib.contextmanager
    def armed(self, loss: Tensor) -> Iterator[Tensor]:
        """Yields `loss` as a tensor whose backward pass averages the gradients."""
        ddp: Any = self._ddp()
        self.is_due = False
        self.averages += 1
        if self.on_average and not self.has_joined_ranks:  # which average without coming here
            self.on_average()
        with (
            patched(ddp, "require_backward_grad_sync", True),
            patched(ddp, "require_forward_param_sync", False),  # the script's calls decide that
        ):
            with patched(self, "_is_arming", True), torch.enable_grad():
                loss = compat.arm_ddp(ddp, loss)
            with self._buckets.emptying():
                yield loss
        self._reached.clear()

    def weights(self) -> list[Tensor]:
        ddp = self._ddp()
        children = ddp.children() if ddp else ()  # whose walks the call shares
        return [p for child in children for p in tree.all_parameters(child) if p.requires_grad]


def _side_stream(ddp: Any) -> torch.cuda.Stream | None:
    """Returns the current stream of DDP's GPU, unless that is the default one."""
    device = getattr(ddp, "device", None)  # `replicate` sets it late
    if device is None or device.type != "cuda":
        return None
    stream = torch.cuda.current_stream(device)
    return None if stream == torch.cuda.default_stream(device) else stream


class DeepSpeedReducer(Reducer):
    """Passes each turn to DeepSpeed's engine, as one step of its gradient accumulation.

    The script's `engine.backward` has scaled the gradients, and ends the last pass.
    """

    communicates = True
    must_be_called = True

    def __init__(self, engine: Any) -> None:
        self._engine = weakref.ref(engine)
        self._outside: set[Node] = set()  # weights whose gradient the script's pass has yet to give
        self._has_bucket = False  # ZeRO has such gradients, and has not reduced them
        self._ends_itself = False  # the script has called `loss.backward()` and not the engine
        self._hooks = contextlib.ExitStack()
        is_stage_2 = engine.zero_optimization_stage() == 2
        offloads = is_stage_2 and getattr(engine.optimizer, "cpu_offload", False)
        self._drops_passes = offloads and not compat.has_version("deepspeed", "0.20")
        if not is_stage_2:  # which clears only `.grad`
            _release_before_clearing(engine.optimizer)
        else:
            zero_partition.install(engine.optimizer)
            self.kept_share = 1 / engine.dp_world_size

    def check_ranks(self, world_size: int) -> None:
        engine: Any = self._engine()
        _check_ranks("DeepSpeed", engine.dp_world_size, world_size)

    def why_never(self) -> str | None:
        if self._drops_passes and torch.is_grad_enabled():
            return (
                "before version 0.20, ZeRO-2 with an offloaded optimizer loses the gradients of "
                "some turns; upgrade DeepSpeed"
            )
        return None

    def end_without_gradients(self) -> None:
        """Frees the weights that ZeRO-3 has prefetched for a backward pass, as its next call would.

        A later turn finds some weights gathered, and so prefetches further than one plain call.
        """
        optimizer = getattr(self._engine(), "optimizer", None)  # the model may outlive its engine
        offload = getattr(optimizer, "parameter_offload", None)
        coordinator = getattr(offload, "param_coordinator", None)
        if release := getattr(coordinator, "_clean_inflight_param_registry", None):
            release()

    def begin(self, outside: dict[Node, Tensor]) -> None:
        engine: Any = self._engine()
        self._hooks.close()
        self._outside = set(outside)
        self._has_bucket = False
        self._ends_itself = not getattr(engine, "_running_engine_backward", True)
        for node in outside:
            self._hooks.enter_context(node.register_prehook(self._notice(node)))

    def _notice(self, node: Node) -> Callable[[object], None]:
        def hook(_: object) -> None:
            if not phases.is_busy():  # a turn's pass runs the same node
                self._outside.discard(node)
                self._has_bucket = True

        return hook

    def scale(self) -> float:
        engine: Any = self._engine()
        return 1 / engine.gradient_accumulation_steps() if self._ends_itself else 1

    def backward(self, loss: Tensor, is_last: bool) -> None:
        engine: Any = self._engine()
        _patches.deepspeed_timers.replace([], of=engine.engine_timers)
        if self._has_bucket:  # a weight may be in one bucket only once
            self._has_bucket = False
            with _accumulating(engine):
                engine.allreduce_gradients()
        ending: TemporaryPatch
        if not is_last or (self._outside and not self._ends_itself):
            ending = _accumulating(engine)
        else:
            ending = _patches.deepspeed_reduction.replaced(self._ends_itself, of=engine)
        with ending:
            engine.backward(loss)


def _accumulating(engine: Any) -> TemporaryPatch:
    """Surrounds a pass that the engine must not take for the last one of its step."""
    return _patches.deepspeed_boundary.replaced(lambda: False, of=engine)


class ColossalReducer(Reducer):
    """Passes each turn to ColossalAI's ZeRO optimizer, which reduces its gradients at once."""

    communicates = True

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = weakref.ref(optimizer)
        self.kept_share = 1 / torch.distributed.get_world_size()
        _release_before_clearing(optimizer)

    def backward(self, loss: Tensor, is_last: bool) -> None:
        optimizer: Any = self._optimizer()
        # The ranks that are still in their call have not entered the script's `no_sync`.
        with _patches.reduction_option(optimizer, "require_grad_sync", True):
            optimizer.backward_by_grad(loss, torch.ones_like(loss))


def _release_before_clearing(optimizer: object) -> None:
    """Has the `zero_grad` of a ZeRO optimizer turn a relay into a replay.

    Such an optimizer keeps the gradients of the earlier turns where they cannot be hidden.
    """
    if optimizer is not None:
        release = calling_first(lambda: holding.release("optimizer.zero_grad()"))
        _patches.zero_grad.wrap(release, of=optimizer)


def _check_ranks(wrapper: str, ranks: int, world_size: int) -> None:
    if ranks != world_size:
        raise UnsupportedError(
            f"{wrapper} averages over {ranks} of {world_size} ranks; remove the script's own "
            "tensor, pipeline or sequence parallelism, since SEQSYNC_SPLIT splits the tokens"
        )


class FsdpOptions:
    """Saves FSDP's options for the backward pass, as they are at a call.

    In a relay, only some ranks have seen what the script sets after the call, but all must make the
    same collectives.
    """

    _NAMES = "reduce_grads", "all_reduce_grads", "reshard_after_backward"

    def __init__(self, module: nn.Module, fsdp1_call: Fsdp1Call | None) -> None:
        self._groups = compat.fsdp_groups(module)
        places = [(group, name) for group in self._groups for name in self._NAMES]
        places += fsdp1_call.options() if fsdp1_call else []
        self._values = [(group, name, getattr(group, name)) for group, name in places]
        self._may_defer = compat.ends_own_backward_pass(module)
        self._deferred: dict[Any, Tensor] = {}  # by group, between the passes

    @contextlib.contextmanager
    def restored(self) -> Iterator[None]:
        """Puts the saved options in force for the duration of the block."""
        with contextlib.ExitStack() as stack:
            for group, name, value in self._values:
                stack.enter_context(_patches.reduction_option(group, name, value))
            yield

    @contextlib.contextmanager
    def deferring_all_reduce(self, is_last: bool) -> Iterator[None]:
        """Surrounds a backward pass. HSDP all-reduces the sum of the call's passes in the last.

        In between, the sum is kept here. If the call fails, FSDP2 would add it to the next step,
        since `zero_grad()` does not clear it.
        """
        while self._deferred:
            group, partial = self._deferred.popitem()
            setattr(group, compat.FSDP_PARTIAL, partial)
        with contextlib.ExitStack() as stack:
            for group in filter(compat.can_defer_all_reduce, self._groups):
                if self._may_defer and group.reduce_grads and group.all_reduce_grads:
                    stack.enter_context(
                        _patches.reduction_option(group, "all_reduce_grads", is_last)
                    )
                    stack.callback(self._take_partial, group)
            yield
        if is_last and self._deferred:
            raise UnsupportedError(
                "HSDP has not all-reduced a layer in the last turn; use all layers in each batch"
            )

    def _take_partial(self, group: object) -> None:
        if (partial := getattr(group, compat.FSDP_PARTIAL)) is not None:
            self._deferred[group] = partial
            setattr(group, compat.FSDP_PARTIAL, None)

    @contextlib.contextmanager
    def dividing_shards(self, divisor: int) -> Iterator[set[int]]:
        """Has FSDP2 divide the shards of the block's gradients, and yields the ids of their leaves.

        That saves a copy of each gathered gradient. All ranks must have the same `divisor`.
        """
        ids: set[int] = set()
        with contextlib.ExitStack() as stack:
            for group in self._groups:
                if weights := compat.scattered_weights(group):
                    ids.update(map(id, weights))
                    scatter = _DividedScatter(getattr(group, compat.FSDP_SCATTER), divisor)
                    stack.enter_context(
                        _patches.reduction_option(group, compat.FSDP_SCATTER, scatter)
                    )
                    _scale_unreduced(group, divisor)
                    stack.callback(_scale_unreduced, group, 1 / divisor)
            yield ids


def _scale_unreduced(group: object, factor: float) -> None:
    for grad in compat.unreduced_gradients(group):
        grad.mul_(factor)


class _DividedScatter:
    """Takes the place of FSDP2's reduce-scatter, and divides its result."""

    def __init__(self, scatter: Any, divisor: int) -> None:
        self._scatter = scatter
        self._divisor = divisor

    def __getattr__(self, name: str) -> Any:
        return getattr(self._scatter, name)

    def __call__(self, output_tensor: Tensor, **options: Any) -> None:
        if work := self._scatter(output_tensor=output_tensor, **options):
            work.wait()
        output_tensor.div_(self._divisor)
