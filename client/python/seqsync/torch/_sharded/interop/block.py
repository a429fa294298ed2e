"""The state of a `split` block, which lets a checkpoint repeat the calls that it has made there.

    with split(model):
        for layer in model.layers:
            x = checkpoint(layer, x)  # a split call begins and ends inside the checkpoint
    x.sum().backward()                # runs `layer(x)` again, after the block has ended

The second run must have the plan of the first, so it enters that call again. To find it, the block
appends each call to a linked list, and a checkpoint remembers where the list ended. Nothing else
refers to earlier entries, so a block may be of any length.
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
from collections.abc import Iterator, Set

import torch
from torch import nn

from seqsync.errors import Error
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall, is_bypassed


@dataclasses.dataclass(eq=False)
class DirectCall:
    """A direct call of a submodule."""

    module: nn.Module | None = None
    call: SplitCall | None = None  # None if it ran unsplit
    following: DirectCall | None = None


@dataclasses.dataclass
class SplitBlock:
    """Nested blocks share one of these."""

    modules: Set[nn.Module] = frozenset()  # whose direct calls are split
    latest: DirectCall = dataclasses.field(default_factory=DirectCall)
    has_checkpoints = False  # with gradients, so a backward pass may repeat any later call
    is_replay: bool = False  # a checkpoint is recomputing

    def append(self, module: nn.Module, call: SplitCall | None) -> None:
        entry = DirectCall(module, call)
        self.latest.following = entry
        self.latest = entry

    def begin_checkpoint(self) -> SplitBlock:
        """Returns a copy that repeats the calls from here on."""
        self.has_checkpoints |= torch.is_grad_enabled()
        return dataclasses.replace(self, is_replay=True)

    def next_call(self, module: nn.Module) -> SplitCall | None:
        """Returns the call of the forward pass that a recomputation has reached."""
        entry = self.latest.following
        if entry is None or entry.module is not module:
            raise Error(
                f"a checkpoint recomputes another {type(module).__name__} than its forward pass "
                "has called; if its function uses the variable of a loop, pass that as an argument"
            )
        self.latest = entry
        return entry.call


class _Thread(threading.local):
    block: SplitBlock | None = None


_thread = _Thread()


def current() -> SplitBlock | None:
    """Returns the block of the running code. A backward pass is in one only for a replay."""
    block = _thread.block
    if block is None or is_bypassed():
        return None
    return block if block.is_replay or not compat.in_backward() else None


def covering(module: nn.Module) -> SplitBlock | None:
    """Returns the current block, if it splits the direct calls of `module`."""
    block = current()
    return block if block and module in block.modules else None


@contextlib.contextmanager
def inside(block: SplitBlock | None) -> Iterator[None]:
    """Makes `block` the current one. None suspends the current block."""
    outer = _thread.block
    _thread.block = block
    try:
        yield
    finally:
        _thread.block = outer


def planning_mode(module: nn.Module) -> contextlib.AbstractContextManager[object]:
    """Returns the grad mode in which a call of `module` is set up.

    A reentrant checkpoint first runs without gradients, yet a backward pass will enter its calls.
    """
    block = covering(module)
    return torch.enable_grad() if block and block.has_checkpoints else contextlib.nullcontext()
