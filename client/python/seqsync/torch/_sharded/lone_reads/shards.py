"""This rank's shard of a tensor that another rank may ask for, and how that tensor becomes whole.

The two steps are separate, because `fetch` may run on a background thread while the script uses
the tensor. `reads.py` decides when they happen.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, cast

import torch
from torch import Tensor

from seqsync.errors import Error
from seqsync.torch._internals import compat
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.placement import REPLICATED
from seqsync.torch._sharded.semantics import views
from seqsync.torch._sharded.tensor import (
    Sharded,
    SplitTensor,
    ViewFamily,
    adopt,
    is_split,
    local_template,
    split_of,
)
from seqsync.torch._transport.memory import on_stream


class Name(NamedTuple):
    """Identifies a tensor on all ranks."""

    model: str
    number: int


class ShardState(NamedTuple):
    """What the ranks compare before a transfer."""

    layout: str
    has_head: bool
    is_fetched: bool


class Shard:
    """Serves a tensor and its views, and outlives them. It keeps no autograd graph alive."""

    def __init__(self, name: Name, family: ViewFamily) -> None:
        self.name = name
        self._family = weakref.ref(family)
        self._written: torch.cuda.Event | None = None
        self._rows: Tensor | None = None  # of all ranks, on the host
        self._from_head = False
        self._is_fetched = False

    def update(self, detached: Sharded) -> None:
        """Takes the present values of the tensor."""
        self._tensor = cast(SplitTensor, detached)
        if detached.device.type == "cuda":
            self._written = torch.cuda.current_stream(detached.device).record_event()

    @property
    def is_alive(self) -> bool:
        """Whether this rank's script still has the tensor or a view of it."""
        return self._family() is not None

    def state(self) -> ShardState:
        x = self._tensor
        layout = repr((x.shape, x.dtype, x.axes, zlib.crc32(x.placement.runs.key)))
        has_head = x.head is not None and x.head.formula.axis is None
        return ShardState(layout, has_head, self._is_fetched)

    def fetch(self, gather: Callable[[Tensor, Sequence[int]], Tensor], from_head: bool) -> None:
        """Receives the rows of all ranks. For logits, the far smaller input of the head will do."""
        x = self._tensor
        with self._beside_the_script():
            if from_head:
                assert x.head is not None
                local = x.head.hidden.local
            else:
                local = x.local
            rows = moves.as_rows(local, x.axes).cpu()
        self._rows = gather(rows, x.placement.layout.counts)
        self._from_head = from_head
        self._is_fetched = True

    @contextlib.contextmanager
    def _beside_the_script(self) -> Iterator[None]:
        """The script's CUDA stream may be stuck in a collective that waits for the reader."""
        if self._written is None:
            yield
            return
        stream = torch.cuda.Stream(self._tensor.device)
        stream.wait_event(self._written)
        with on_stream(stream):
            yield

    @compat.unrecorded
    def _take_values(self) -> Tensor:
        assert self._rows is not None
        x = self._tensor
        rows = self._rows.to(x.device)
        self._rows = None
        if self._from_head:
            assert x.head is not None
            rows = x.head.logits_of(rows)
        return moves.assemble(x.call, rows, x.shape, x.strides, split_of(x))

    def make_whole(self) -> None:
        """Follows `fetch`. The gradient of the whole tensor goes back to the shards."""
        family = self._family()
        root = family.root if family else None
        if family is None or not is_split(root):
            self._rows = None
            return
        source = split_of(root)
        values = self._take_values()
        whole = moves.convert(root.call, root.local, root.shape, source, REPLICATED, values=values)
        if whole.grad_fn:
            whole.grad_fn.register_prehook(functools.partial(_check_common, root.call, self.name))
        if running.script_hook:  # the model goes on with its shards, so only the hook gets a copy
            running.script_hook.add_copy(family, whole)
            self._is_fetched = False
        else:
            root.cached_layouts = {REPLICATED: whole}
            # If only detached views are left, `root` is their base, which is in no family.
            root.family = family
            views.make_whole(root)

    def make_whole_lazily(self) -> None:
        """Follows `fetch`, if no gradient is needed. Unread logits are never computed."""
        family = self._family()
        values = functools.cache(self._take_values)
        for x in views.members_of(family) if family else ():
            if is_split(x) and not x.is_stale:
                x.origin = views.detached(x)  # for `local_part`
            adopt(x, local_template(x).detach())
            x.compute = functools.partial(_view_of, values, x.steps)
            views.unlink(x)


def _check_common(call: SplitCall, name: Name, _gradients: object) -> None:
    """The ranks must not add up the gradients of different tensors that have one shape."""
    call.enter_backward()
    with call.reading():
        if len(set(call.group.objects(name))) > 1:
            raise Error("the losses of the ranks come from different sharded tensors")


def _view_of(values: Callable[[], Tensor], steps: Sequence[views.ViewStep]) -> Tensor:
    return functools.reduce(lambda x, step: step.repeat(x), steps, values())
