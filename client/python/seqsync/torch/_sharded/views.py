"""Keeps views consistent under in-place writes, also where a view of a split tensor is a copy.

A view remembers the operators that made it from its root, and repeats them at its first use after
a write. A write goes to the parts if they share memory with those of the root. Otherwise the root
is gathered, so that all its views become true views.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import weakref
from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from seqsync.torch import _compat
from seqsync.torch._sharded.tensor import (
    Origin,
    Sharded,
    ViewFamily,
    adopt,
    current,
    from_local,
    full_tensor,
    is_split,
    reattach,
    redistribute,
)

now = itertools.count(1).__next__  # orders checkpoints, and the moments when tensors become whole


class _Rewinding(threading.local):
    period: range | None = None
    copies: dict[int, tuple[Sharded, Sharded]]


rewinding = _Rewinding()


@contextlib.contextmanager
def rewound(since: int) -> Iterator[None]:
    """Operators get the tensors that have become whole after `since` as they were split."""
    previous = dict(vars(rewinding))
    rewinding.period, rewinding.copies = range(since, now()), {}
    try:
        yield
    finally:
        rewinding.period = None
        vars(rewinding).update(previous)


def as_before(x: Tensor) -> Tensor:
    """`x` at the start of the period that is rewound, unless it has been written since."""
    if type(x) is not Sharded or x.origin is None or x.whole_since not in (rewinding.period or ()):
        return x
    if id(x) not in rewinding.copies:
        source = x.origin.source
        copy = from_local(x.call, source.local, source.axes, source.placement)
        copy.strides, copy.shared_id = x.strides, x.shared_id
        rewinding.copies[id(x)] = x, copy
    return rewinding.copies[id(x)][1]


def link(view: Sharded, source: Sharded, step: Callable[[Tensor], Tensor], detaches: bool) -> None:
    """`step` makes `view` from `source`. A detached view must not keep the root's graph alive."""
    unlink(view)  # a rule may have made it with other operators
    family = view.family = family_of(source)
    view.steps = *source.steps, step
    if not detaches:
        view.base = source.base if source.steps else source
    elif family.detached_base is None:
        keep_detached_base(family)
    if len(family.views) % 64 == 63:
        family.views = [each for each in family.views if each() is not None]
    family.views.append(weakref.ref(view))


def family_of(x: Sharded) -> ViewFamily:
    x.family = x.family or ViewFamily(x)
    return x.family


def root_of(x: Sharded) -> Sharded:
    return x.family.root if x.family else x


@_compat.unrecorded
def detached(x: Sharded) -> Sharded:
    """Shares the memory of `x`, but not its history and its views."""
    copy: Sharded = (
        x.head.detached() if x.head else from_local(x.call, x.local.detach(), x.axes, x.placement)
    )
    copy.strides = x.strides
    return copy


def keep_detached_base(family: ViewFamily) -> None:
    family.detached_base = detached(family.root)
    if family.shard:
        family.shard.update(detached(family.detached_base))


def unlink(x: Sharded) -> None:
    if x.family:
        x.family.views = [each for each in x.family.views if each() is not x]
    x.family, x.steps, x.base = None, (), None


def members(x: Sharded) -> list[Sharded]:
    """The root of `x` and its live views."""
    if x.family is None:
        return [x]
    return [x.family.root, *(view for each in x.family.views if (view := each()) is not None)]


def _renew(x: Sharded, root: Sharded, value: Sharded) -> None:
    """Gives `root` the part of `value`, and makes its view `x` from that."""
    adopt(root, value)
    root.is_attached &= value is root
    for view in members(x)[1:]:
        view.is_stale = True
    current(x)


def can_write_parts(x: Tensor, adds_history: bool) -> bool:
    """Whether a write to the part of `x` reaches its root on every rank. Collective."""
    if not is_split(x):
        return False
    if not (x.family and x.steps):
        return True
    if adds_history and x.base is None:  # it is detached, and would lose that when it is stale
        return False
    root, call = x.family.root, x.call

    def is_alias() -> bool:
        with call.reading():
            return is_split(x) and [0] not in call.group.numbers(
                _compat.is_alias(x.local, root.local)
            )

    def by_tokens() -> Sharded:
        """A range of the tokens of several samples is a copy, unless the tokens alone are split."""
        split = root.axes[1:], call.blocks(root.shape[root.axes[1]])
        return root.head.moved(*split) if root.head else redistribute(root, call, *split)

    if root.template is not None:  # the view may have come from its head
        _renew(x, root, by_tokens() if root.head and len(root.axes) == 2 else root)
    if is_alias():
        return True
    if len(root.axes) < 2:
        return False
    _renew(x, root, by_tokens())
    return is_alias()


def written(x: Sharded) -> None:
    """`x.local` has changed in place."""
    for member in members(x):
        member.cached_layouts = member.filled = member.origin = member.trace = None
        member.is_stale = member is not x and bool(member.steps)
        member.is_attached = False
        member.misses_gradient &= not torch.is_grad_enabled()  # earlier uses had other values
    if x.family and x.family.detached_base is not None:
        keep_detached_base(x.family)
    if torch.is_grad_enabled() or not x.steps:  # autograd refuses a view that changed without it
        reattach(x)


def make_whole(x: Sharded) -> Tensor:
    """Turns the family of `x` into whole tensors that share memory as in one process."""
    full_tensor(root_of(current(x)))  # if a rank is alone here, this dissolves the family
    root, *views = members(x)
    values: dict[tuple[object, ...], Tensor] = {(): full_tensor(root)}  # views share their sources
    for member in (root, *views):
        if is_split(member) and not member.is_stale and member.origin is None:
            source = from_local(member.call, member.local, member.axes, member.placement)
            source.misses_gradient = member.misses_gradient
            source.trace, source.template = member.trace, member.template
            member.origin, member.whole_since = Origin(source), now()
        for i, step in enumerate(member.steps):
            if member.steps[: i + 1] not in values:
                values[member.steps[: i + 1]] = step(values[member.steps[:i]])
        adopt(member, values[member.steps])
        member.family, member.steps, member.base = None, (), None
    return x.local


def follow(x: Sharded) -> None:
    """After an in-place operator on the whole `x`, which may have changed its shape."""
    local = x.local
    x.origin, x.strides = None, None if local.is_contiguous() else local.stride()
    if local.shape == x.shape and local.dtype == x.dtype:
        reattach(x)
    else:
        vars(x).update(shape=local.shape, ndim=local.ndim, dtype=local.dtype)
        x.is_attached = False
