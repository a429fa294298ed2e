"""Keeps views consistent under in-place writes, also where a view of a split tensor is a copy.

A view remembers the operator that made it, and repeats it at its first use after a write. A write
goes to the parts if they share memory with those of the root. Otherwise the root is gathered, so
that all its views become true views.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable

from torch import Tensor

from seqsync.torch import _compat
from seqsync.torch._sharded.tensor import (
    Origin,
    Sharded,
    adopt,
    current,
    form,
    is_split,
    make,
    reattach,
)


def link(view: Sharded, source: Sharded, replay: Callable[[], Tensor]) -> None:
    root = view.root = source.root if source.root is not None else source
    view.replay, root.views = replay, root.views or []
    if len(root.views) % 64 == 63:
        root.views = [each for each in root.views if each() is not None]
    root.views.append(weakref.ref(view))


def family(x: Sharded) -> list[Sharded]:
    """The root of `x` and its live views, each after the one that it was made from."""
    root = x if x.root is None else x.root
    return [root, *(view for each in root.views or () if (view := each()) is not None)]


def can_write_parts(x: Tensor) -> bool:
    """Whether a write to the part of `x` reaches its root on every rank. Collective."""
    if not is_split(x):
        return False
    if x.root is None:
        return True
    with x.call.reading(x.digest):
        return [0] not in x.call.group.numbers(_compat.is_alias(x.held, x.root.held))


def written(x: Sharded) -> None:
    """`x.held` has changed in place."""
    for member in family(x):
        member.forms = member.filled = member.origin = None
        member.is_stale = member is not x and member.root is not None
        member.is_attached = False
    reattach(x)


def make_whole(x: Sharded) -> Tensor:
    """Turns the family of `x` into whole tensors that share memory as in one process."""
    members = family(current(x))
    for member in members:
        if is_split(member) and not member.is_stale and member.origin is None:
            member.origin = Origin(make(member.call, member.held, member.axes, member.owner))
        adopt(member, form(member) if member.replay is None else member.replay())
        member.root = member.replay = member.views = None
    return x.held


def follow(x: Sharded) -> None:
    """After an in-place operator on the whole `x`, which may have changed its shape."""
    held = x.held
    x.origin, x.strides = None, None if held.is_contiguous() else held.stride()
    if held.shape == x.shape and held.dtype == x.dtype:
        reattach(x)
    else:
        vars(x).update(shape=held.shape, ndim=held.ndim, dtype=held.dtype)
        x.is_attached = False
