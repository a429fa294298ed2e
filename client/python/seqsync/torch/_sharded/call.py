"""The state that the sharded tensors of one model call share, and which call is running."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from types import FrameType
from typing import TYPE_CHECKING, Any, TypeVar

import torch
from torch import Tensor

from seqsync.errors import Error
from seqsync.torch import _compat
from seqsync.torch._core.context import Context
from seqsync.torch._core.internal import Call
from seqsync.torch._sharded.placement import Placement

if TYPE_CHECKING:
    from seqsync.torch._sharded.reads import Reads
    from seqsync.torch._sharded.script_hook import ScriptHook

T = TypeVar("T")

MIN_TOKENS = 16  # a shorter axis is not worth splitting
_LIBRARIES = "seqsync", "torch", "einops", "contextlib"
READ_REMEDY = (
    "a sharded tensor is spread over the ranks, so all ranks must make the same uses of it, with "
    "equal operands; call seqsync.torch.whole(x) on every rank and use its result on one, or use "
    "seqsync.torch.local_part(x)"
)


class Scope:
    """A part of a call in which a library's model runs."""

    skips_padding = False
    can_restart = False  # if an operator reads skipped padding, which otherwise gives zeros

    def patches(self) -> contextlib.AbstractContextManager[Any]:
        """In force while the scope runs, and while a checkpoint recomputes a part of it."""
        raise NotImplementedError

    def expected(self, call: SplitCall, shape: torch.Size) -> Any:
        """The axes and the owner that its layers will likely have, if `shape` is their tokens."""
        raise NotImplementedError


class NeedsPadding(BaseException):
    """An operator reads padding that was skipped. The model starts again and computes it."""


class _Running(threading.local):
    call: SplitCall | None = None
    scope: Scope | None = None
    node: Any = None  # of autograd, whose backward method `trusted` has entered
    hook: Any = None  # of every module, while there is a call
    script_hook: ScriptHook | None = None
    is_agreed = False  # all ranks are known to run the present operator


running = _Running()


class SplitCall(Call):
    reads: Reads  # of its model

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.operator = ""  # the latest
        self.flops: Counter[bool] = Counter()  # by whether they were split
        self.bytes_moved = 0
        self.gathers: Counter[tuple[str, str]] = Counter()  # bytes, by operator and source line
        self.digest = 0  # of the parameters outside the model that the call has used
        self.parameters: set[int] = set()  # the ids of the model's
        self.hooked: set[int] = set()  # of those whose hooks need the whole gradient
        self.has_hooks = False  # of the script, on modules; they may differ between ranks
        self.surrounding_hooks: Callable[[], contextlib.AbstractContextManager[None]] = (
            contextlib.nullcontext
        )
        self.vocabulary = self.samples = 0  # of the model and of its batch, if they are known
        self.script_stack = script_stack()
        self.gathered_afterwards = 0  # bytes
        self._memo: dict[Hashable, Any] = {}
        self._placements: dict[Placement, Placement] = {}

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

    def place_in_script(self) -> list[tuple[str, int]]:
        """The frames of the running code, without those that also led to this call.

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
        """Computes indices once for the call, unseen by checkpoints."""
        if key not in self._memo:
            self._memo[key] = _planning(compute)
        result: T = self._memo[key]
        return result

    def placement(self, ranks: Tensor, planned: bool = False) -> Placement:
        placement = _planning(lambda: Placement(self.group, ranks, planned))
        return self._placements.setdefault(placement, placement)

    def blocks(self, length: int) -> Placement:
        """Equal contiguous parts."""
        size = self.group.size
        return self.memo(
            length,
            lambda: self.placement(torch.arange(length, device="cpu") * size // max(length, 1)),
        )

    def count_gather(self, nbytes: int) -> None:
        self.gathers[self.operator, source_line()] += nbytes
        if not self.in_forward:
            self.gathered_afterwards += nbytes

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Around collectives on a tensor. They fail if a rank is alone, so add the remedy."""
        try:
            yield
        except Error as error:
            if READ_REMEDY in str(error) or self.control.min_ranks:
                raise
            self.abort(named := type(error)(f"{error}; {READ_REMEDY}", error.code))
            raise named from None


@contextlib.contextmanager
def agreed() -> Iterator[None]:
    """Code that all ranks are known to run, so that its operators need no comparison."""
    previous = running.is_agreed
    running.is_agreed = True
    try:
        yield
    finally:
        running.is_agreed = previous


def may_split() -> bool:
    """Whether an operator may begin to split a whole tensor, which no rank must do alone."""
    hook = running.script_hook
    return running.call is not None and (hook is None or hook.is_common)


def script_stack() -> list[tuple[str, int]]:
    """The function and the line of each caller outside PyTorch and seqsync, outermost first."""
    stack = []
    frame: FrameType | None = sys._getframe()
    while frame:
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _LIBRARIES:
            stack.append((frame.f_code.co_name, frame.f_lineno))
        frame = frame.f_back
    return stack[::-1]


def source_line() -> str:
    """Of the innermost caller outside PyTorch and seqsync."""
    frame: Any = sys._getframe()
    while frame.f_back and str(frame.f_globals.get("__name__")).partition(".")[0] in _LIBRARIES:
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


@_compat.unrecorded
def _planning(compute: Callable[[], T]) -> T:
    with torch.inference_mode(False):
        return compute()


def is_bypassed() -> bool:
    """Whether the caller is code that expects whole tensors and tracks their gradients itself."""
    return _compat.in_transform() or _compat.in_custom_function(running.node)


@contextlib.contextmanager
def trusted() -> Iterator[None]:
    """Code that may split even inside a custom autograd function, such as a checkpoint."""
    previous, running.node = running.node, _compat.running_node()
    try:
        with _compat.outside_custom_forward():
            yield
    finally:
        running.node = previous
