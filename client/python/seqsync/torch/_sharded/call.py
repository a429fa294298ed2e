"""The state that the sharded tensors of one model call share, and which call is running.

    output = model(**batch)  # in here, `running.call` is a new `SplitCall`
    output.logits.sum()      # now it is None, but the logits still have their `call`

Inside the call, all ranks run the same operators. Afterwards, and in the script's hooks, one rank
may be alone, so the ranks must compare before they communicate. See `ranks_may_differ`.
"""

from __future__ import annotations

import contextlib
import math
import sys
import threading
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, TypeVar

import torch
from torch import Tensor

from seqsync import _packages
from seqsync._patching import patched
from seqsync.errors import Error, UnsupportedError, may_be_from_unequal_calls, warn
from seqsync.torch._core.call import Call
from seqsync.torch._core.context import Context
from seqsync.torch._core.options import DEFAULT_OPTIONS, CallOptions
from seqsync.torch._core.runtime import Runtime
from seqsync.torch._internals import compat
from seqsync.torch._plan.runs import Runs
from seqsync.torch._plan.tables import Tables
from seqsync.torch._sharded.placement import Basis, Placement
from seqsync.torch._transport.memory import Digest, checksums

if TYPE_CHECKING:
    from seqsync.torch._sharded.lone_reads.reads import Reads
    from seqsync.torch._sharded.lone_reads.script_hook import ScriptHook

T = TypeVar("T")

MIN_TOKENS = 16  # a shorter axis is not worth splitting
_CONTEXT_MAX = 1024  # tokens of a sample
# A line of a model with over a hundred layers makes a few hundred exchanges in a forward pass.
_MANY_EXCHANGES = 1000
_UNTRACED_EXCHANGES = 200  # the first of a call, whose lines are not worth a look at the stack
OUTPUT = "the output"  # begins the `operator` of a gather that is for the script
READ_REMEDY = (
    "a sharded tensor is spread over the ranks, so all ranks must make the same uses of it, with "
    "equal operands; call seqsync.torch.whole(x) on every rank and use its result on one, or use "
    "seqsync.torch.local_part(x)"
)


class Scope:
    """A part of a call in which a library's model runs."""

    skips_padding = False
    can_restart = False  # if an operator reads skipped padding, which otherwise raises

    def patches(self) -> contextlib.AbstractContextManager[Any]:
        """Returns the patches that apply while the scope runs, or a checkpoint recomputes it."""
        raise NotImplementedError

    def expected(self, call: SplitCall, shape: torch.Size) -> Any:
        """Returns the split that its layers will likely have, if `shape` is their tokens."""
        raise NotImplementedError


class NeedsPadding(BaseException):
    """An operator reads padding that was skipped. The model starts again and computes it."""


class RunningTurn(NamedTuple):
    """Describes a pass under SEQSYNC_SPLIT, in which the ranks compute the call of one of them.

    No argument could take it to the adapter, since the script's hooks lie in between. The lower
    layers read `call.options`, and need the rest only for code that runs outside a call.
    """

    runtime: Runtime  # of the called model
    options: CallOptions
    line: str  # of the script's call, since the pass may run on another thread
    is_split: bool  # or else it is the pass of the short calls, which run whole
    weights: Sequence[Tensor]  # all that the call can reach
    stop: Callable[[str], None]  # raises if the call can begin again without turns, for this cause
    only_measures: bool  # The script gets no result of it.
    is_discarded: bool  # It is a backward pass with zeros, which only runs the hooks.


class _Export(NamedTuple):
    """A copy of a sharded tensor, whose memory the model has got through NumPy or DLPack."""

    copy: Tensor
    checksum: list[int]
    place: str


class _Running(threading.local):
    """What this thread is in the middle of."""

    call: SplitCall | None = None
    scope: Scope | None = None
    node: object = None  # of autograd, whose backward method `trusted` has entered
    script_hook: ScriptHook | None = None
    is_agreed = False  # all ranks are known to run the present operator
    turn: RunningTurn | None = None
    in_marked_module = False  # which may exchange its tokens; see _models/layers/rows.py


running = _Running()


def options_for(runtime: Runtime) -> CallOptions:
    """Returns the options of a call that this thread begins now, of the model with `runtime`."""
    turn = running.turn
    if turn is None:
        return DEFAULT_OPTIONS
    return turn.options if turn.runtime is runtime else turn.options.for_another_model()


@contextlib.contextmanager
def with_options(**changes: Any) -> Iterator[CallOptions]:
    """Changes some options of the running turn, for the calls that begin inside the block."""
    turn = running.turn
    assert turn
    options = turn.options._replace(**changes)
    with patched(running, "turn", turn._replace(options=options)):
        yield options


class SplitCall(Call):
    """One call of a parallelized model, with its placements and the counts for its report."""

    reads: Reads  # of its model
    is_part = False  # of a forward pass that the script's code continues on sharded outputs
    is_differentiable: Callable[[], bool] | None = None  # at present; None stands for always
    backward_log: Any = None  # an `OperandLog`, unless the call is in a turn, which has its own
    is_ordered = False  # by the script of `single`, whose own function mode begins the split
    has_gradients = True  # or else `single` may keep weights that need one
    most_whole_tokens = 0  # with which `single` begins no split
    has_read_shards = False  # with `local_part`, so that the ranks' values are meant to differ

    def __init__(self, context: Context, options: CallOptions = DEFAULT_OPTIONS) -> None:
        super().__init__(context, options)
        self.operator = ""  # the name of the latest one, for messages
        self.operators = 0  # on sharded tensors, without queries of their shapes
        self.flops: Counter[str] = Counter()  # "split" and "unsplit"
        # These two have only the FLOPs of single operators; see reporting/flops.py.
        self.flops_by_placement: Counter[Placement] = Counter()
        self.whole_flops: Counter[tuple[str, str]] = Counter()  # by operator and reason
        self.decisions: dict[Hashable, Any] = {}  # see decisions.py
        self.attention: dict[Hashable, Any] = {}  # see rules/planned_attention.py
        self.bytes_moved = 0
        self._exchanges = 0
        self._exchanges_by_line: Counter[str] = Counter()
        self.gathers: Counter[tuple[str, str]] = Counter()  # bytes, by operator and source line
        # The runs of compiled graphs, by name, number of stretches, and operators outside them.
        self.graphs: Counter[tuple[str, int, tuple[str, ...]]] = Counter()
        self.stretches: dict[Hashable, Any] = {}  # the latest at each position of those graphs
        self.stretches_run = 0  # of those graphs
        # The runs in tiles, by name, number of tiled stretches, and largest number of tiles.
        self.tiled: Counter[tuple[str, int, int]] = Counter()
        # The elements of the largest tensor between two stretches of a layer, and why it is there.
        self.largest_untiled = 0, ""
        self.outside_parameters = Digest()  # those outside the model that the call has used
        self.parameters: set[int] = set()  # the ids of the model's
        self.parameter_tables: deque[Any] = deque()  # of its modules, in which FSDP replaces them
        self.hooked: set[int] = set()  # of those whose hooks need the whole gradient
        self.has_hooks = False  # of the script, on modules; they may differ between ranks
        self.surrounding_hooks: Callable[[], contextlib.AbstractContextManager[None]] = (
            contextlib.nullcontext
        )
        self.vocabulary = 0  # of the model, if it is known
        self.result_is_added = False  # of the running operator; only a graph can tell
        self.samples = 0  # in the batch, if that is known
        self.most_tokens = 0  # with which a split has begun so far
        self.needless_masks: set[bool] = set()  # True for a mask that no such call would build
        self.most_ids = 0  # likewise, in an embedding
        self.has_skipped_padding = False
        self.has_split_pixels = False  # in a convolution whose outputs need not be tokens
        self.deferred_head: tuple[int, int] | None = None  # its shape, unless it was computed
        self.script_stack = script_stack()
        self.gathered_afterwards = 0  # bytes
        self._exports: list[_Export] = []
        self._memo: dict[Hashable, Any] = {}
        # The rank and the size change in an elastic job.
        owner = self.group, self.group.rank, self.group.size, self.shares
        if self.runtime.tables.owner != owner or self.runtime.tables.is_full:
            self.runtime.tables = Tables(owner)
        self._tables = self.runtime.tables

    @property
    def first_tokens(self) -> int:
        """The most tokens with which a split has begun."""
        return max(self.most_tokens, self.most_ids)

    @property
    def is_skipping(self) -> bool:
        """Whether the running operators leave this call's skipped padding out."""
        return running.call is self and running.scope is not None and running.scope.skips_padding

    @property
    def can_restart(self) -> bool:
        """Whether a read of skipped padding raises `NeedsPadding`."""
        return running.call is self and running.scope is not None and running.scope.can_restart

    @property
    def ranks_may_differ(self) -> bool:
        """Whether the running code is a hook or follows the call, so that a rank may be alone."""
        if running.is_agreed:
            return False
        return running.script_hook is not None or not (running.call or self.in_forward)

    def check_differentiable(self, operands: Sequence[Tensor]) -> None:
        """Raises if the script builds on a turn's graph, which its own backward pass cannot run."""
        if self.is_differentiable is None or self.is_differentiable():
            return
        with compat.without_subclasses():
            needs_gradient = torch.is_grad_enabled() and any(x.requires_grad for x in operands)
        if needs_gradient:
            raise UnsupportedError(
                f"{source_line()} uses a tensor that has left the model's call in a way that "
                "seqsync cannot follow; return it from forward, or assign it to an attribute of "
                "a module on all ranks"
            )

    def is_short_context(self, x: Tensor) -> bool:
        """Returns whether the whole `x` should stay whole, as the prompt of a video.

        Cross-attention needs all of it in every layer. While it has no more tokens than a shard of
        the video, each rank computes its keys and values in less time than a gather takes. That
        does not hold for CPUs that gather through the daemon's shared memory.
        """
        rows = x.shape[:-1]
        if self.group.size == 1 or not MIN_TOKENS <= max(rows, default=0) <= _CONTEXT_MAX:
            return False
        if not (x.is_cuda or self.runtime.jobs.wants_device_transport(x.device)):
            return False
        # The first answer holds for the call, so that a checkpoint recomputes with the same.
        is_short = math.prod(rows) * self.group.size <= self.most_tokens
        return self.memo(("short context", rows), lambda: is_short)

    def place_in_script(self) -> list[tuple[str, int]]:
        """Returns the frames of the running code, without those that also led to this call.

        Two ranks may make equal operators for different purposes, one to log and one for the loss.
        Their places tell them apart. A difference only ever leads to the exact route.
        """
        stack = script_stack()
        for frame in self.script_stack:
            if stack[:1] != [frame]:
                break
            del stack[0]
        return stack

    def memo(self, key: Hashable, compute: Callable[[], T]) -> T:
        """Computes a value once for the call, unseen by checkpoints."""
        if key not in self._memo:
            self._memo[key] = _planning(compute)
        result: T = self._memo[key]
        return result

    def table(self, key: tuple[Hashable, ...], compute: Callable[[], T]) -> T:
        """Like `memo`, but later calls of the model may reuse the result.

        It must follow from `key` alone, not refer to the call, and have its tensors from a
        placement's `meter`. `compute` must not communicate: ranks drop tables at different times.
        """
        tables = self._tables
        for item in key:
            if isinstance(item, Placement) and item.meter is not tables.meter:
                # It is from another model or from dropped tables, and must not be kept alive.
                return self.memo((key, item.layout.group), compute)
        if key not in tables.entries:
            tables.entries[key] = _planning(compute)
            tables.meter.add()
        result: T = tables.entries[key]
        return result

    @compat.unrecorded
    def placement(
        self, ranks: Runs | Tensor, basis: Basis = Basis.SHAPES, shape: Sequence[int] | None = None
    ) -> Placement:
        """Returns the placement with these `ranks`. Equal ones are one object, with one cache.

        Runs lie along one axis, unless they have a `shape`.
        """
        if isinstance(ranks, Tensor):
            return self.placement(Runs.of(ranks), basis, ranks.shape)
        sizes = tuple(shape or [ranks.total])
        return self.table(
            ("placement", ranks.key, sizes, basis),
            lambda: Placement(self.group, ranks, sizes, basis, self._tables.meter, self.shares),
        )

    def blocks(self, length: int) -> Placement:
        """Returns the placement that gives each rank one range of `length` indices: its share."""
        if not self.shares:
            return self.equal_blocks(length)
        return self.table(
            ("shares", length), lambda: self.placement(Runs.in_proportion(length, self.shares))
        )

    def equal_blocks(self, length: int) -> Placement:
        return self.table(
            ("blocks", length), lambda: self.placement(Runs.blocks(length, self.group.size))
        )

    @compat.unrecorded
    def watch_export(self, name: str, copy: Tensor) -> Tensor:
        """Returns `copy` for the operator `name`, which gives out its memory."""
        self._exports = self._check_exports(only_unused=True)
        place = f"{name}() at {source_line()}"
        self._exports.append(_Export(copy.detach(), checksums([copy]), place))
        return copy

    @compat.unrecorded
    def _check_exports(self, only_unused: bool = False) -> list[_Export]:
        """Raises if a write has gone to a copy. Returns the copies that may still get one."""
        in_use = []
        for export in self._exports:
            is_in_use = not compat.owns_storage(export.copy)
            if not (only_unused and is_in_use) and checksums([export.copy]) != export.checksum:
                refuse(
                    f"the result of {export.place} is written, which its tensor would miss",
                    "write to the tensor with PyTorch, or copy the array first",
                )
            if is_in_use:
                in_use.append(export)
        return in_use

    def after_backward(self) -> None:
        self._exports = self._check_exports()
        super().after_backward()

    def end(self, loss: Tensor | None) -> None:
        self._exports = self._check_exports()
        super().end(loss)
        if self.runtime.tables.is_full:  # they now last only as long as this call
            self.runtime.tables = Tables()

    def count_exchange(self) -> None:
        """Warns of a line that communicates so often that latency decides the time of the call."""
        self._exchanges += 1
        if self._exchanges <= _UNTRACED_EXCHANGES or not self.in_forward or self.group.size == 1:
            return
        line = source_line()
        self._exchanges_by_line[line] += 1
        if self._exchanges_by_line[line] == _MANY_EXCHANGES:
            warn(
                f"{line} makes over {_MANY_EXCHANGES} exchanges between the ranks in one call, "
                "which is slow; if it is in a loop over windows, frames or tokens, compute them "
                "together, as a batch or as one attention with a mask",
                key=("many exchanges", line),
            )

    def count_gather(self, nbytes: int) -> None:
        """Records a gather under the operator and the line of the script that caused it."""
        self.gathers[self.operator, source_line()] += nbytes
        if not self.in_forward:
            self.gathered_afterwards += nbytes

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Adds the remedy to the error of a collective, which fails if a rank is alone."""
        try:
            yield
        except Error as error:
            if READ_REMEDY in str(error) or self.runtime.min_ranks:
                raise
            remedy = f"; {READ_REMEDY}" if may_be_from_unequal_calls(error) else ""
            with_remedy = type(error)(f"{error}{remedy}", error.code)
            self.abort(with_remedy)
            raise with_remedy from None


def refuse(cause: str, remedy: str) -> NoReturn:
    """Ends a call that would be wrong if split. Under SEQSYNC_SPLIT, it begins again if it can."""
    if running.turn:
        running.turn.stop(cause)
    raise UnsupportedError(f"{cause}; {remedy}")


def agreed() -> contextlib.AbstractContextManager[None]:
    """Marks code that all ranks are known to run, so that its operators need no comparison."""
    return patched(running, "is_agreed", True)


def may_split() -> bool:
    """Whether an operator may begin to split a whole tensor, which no rank must do alone."""
    hook = running.script_hook
    return running.call is not None and (hook is None or hook.is_common)


def script_stack() -> list[tuple[str, int]]:
    """Returns the function and line of each caller outside PyTorch and seqsync, outermost first."""
    stack = []
    frame: FrameType | None = sys._getframe()
    while frame:
        if not _packages.is_skipped(frame):
            stack.append((frame.f_code.co_name, frame.f_lineno))
        frame = frame.f_back
    return stack[::-1]


def source_line() -> str:
    """Returns the file and the line of the innermost caller outside PyTorch and seqsync."""
    return _packages.caller_line(running.turn.line if running.turn else None)


@compat.unrecorded
def _planning(compute: Callable[[], T]) -> T:
    """Computes indices that are cached, and so must also be usable outside inference mode."""
    with torch.inference_mode(False):
        return compute()


def is_bypassed() -> bool:
    """Whether the caller is code that expects whole tensors and tracks their gradients itself."""
    return compat.in_transform() or compat.in_custom_function(running.node)


@contextlib.contextmanager
def trusted() -> Iterator[None]:
    """Marks code that may split even inside a custom autograd function, such as a checkpoint."""
    previous = running.node
    running.node = compat.running_node()
    try:
        with compat.outside_custom_forward():
            yield
    finally:
        running.node = previous
