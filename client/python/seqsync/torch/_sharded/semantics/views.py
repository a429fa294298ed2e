"""Keeps views consistent under in-place writes, also where a view of a split tensor is a copy.

    y = x[:, 1:]  # its shard may be a copy of some rows of `x.local`
    x.mul_(2)     # marks `y` as stale
    y.sum()       # first computes `x[:, 1:]` again

A view remembers the operators that made it from its root, and repeats them at its first use after
a write. A write goes to the shards if they share memory with those of the root. Otherwise the root
is gathered, so that all its views become true views.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Function, Kwargs, replace_tensors
from seqsync.torch._sharded.tensor import (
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
_latest_whole = 0  # the latest of those moments

_PRUNE_EVERY = 64  # views, after which a family forgets the dead ones
SOURCE = torch.empty(0, device="meta")  # marks the place of a view's source among arguments

# The shape, the strides and the type of each root, which the results of a turn may outlive.
_roots: weakref.WeakKeyDictionary[ViewFamily, tuple[torch.Size, tuple[int, ...], torch.dtype]]
_roots = weakref.WeakKeyDictionary()
# A turn's backward pass replaces this, to learn of each tensor that may change in place.
note_write: Callable[[Sharded], None] = lambda x: None  # noqa: E731


class ViewStep(NamedTuple):
    """An operator that has made a view. `repeat` makes the same view of another source."""

    func: Function
    arguments: tuple[tuple[object, ...], Kwargs]
    result_index: int | None  # if the operator has several results
    grad_enabled: bool

    def repeat(self, source: Tensor) -> Tensor:
        args, kwargs = replace_tensors(self.arguments, {id(SOURCE): source})
        with torch.set_grad_enabled(self.grad_enabled):
            result = self.func(*args, **kwargs)
        view: Tensor = result if self.result_index is None else result[self.result_index]
        return view


class _Rewound(NamedTuple):
    whole: Sharded  # kept alive, so that its `id` is not used again
    split: Sharded


class _Rewinding(threading.local):
    """A checkpoint must recompute with the layouts that its forward pass had."""

    period: range | None = None  # in the time of `now`
    copies: dict[int, _Rewound]  # by the `id` of the whole tensor


rewinding = _Rewinding()


@contextlib.contextmanager
def rewound(since: int) -> Iterator[None]:
    """Operators get the tensors that have become whole after `since` as they were split."""
    previous = dict(vars(rewinding))
    # Usually none has, and then no operator needs to search its operands.
    rewinding.period = range(since, now()) if _latest_whole >= since else None
    rewinding.copies = {}
    try:
        yield
    finally:
        rewinding.period = None
        vars(rewinding).update(previous)


def as_before(x: Tensor) -> Tensor:
    """Returns `x` as it was before the rewound period, unless it has been written since."""
    if type(x) is not Sharded or x.origin is None or x.whole_since not in (rewinding.period or ()):
        return x
    if id(x) not in rewinding.copies:
        source = x.origin
        copy = from_local(x.call, source.local, source.axes, source.placement)
        copy.strides = x.strides
        copy.shared_id = x.shared_id
        rewinding.copies[id(x)] = _Rewound(x, copy)
    return rewinding.copies[id(x)].split


def link(view: Sharded, source: Sharded, steps: Sequence[ViewStep], detaches: bool) -> None:
    """Records that `steps` make `view` from `source`.

    A view keeps its root alive, but a detached one must not keep the root's graph.
    """
    if view.family:  # a rule has made it with other operators
        unlink(view)
    family = family_of(source)
    view.family = family
    view.steps = *source.steps, *steps
    if not detaches:
        view.base = source.base if source.steps else source
    elif family.detached_base is None:
        keep_detached_base(family)
    if (len(family.views) + 1) % _PRUNE_EVERY == 0:
        family.views = [ref for ref in family.views if ref() is not None]
    family.views.append(weakref.ref(view))


def family_of(x: Sharded) -> ViewFamily:
    """Returns the family of `x`, which becomes the root of a new one if it has none."""
    if x.family is None:
        x.family = ViewFamily(x)
        _roots[x.family] = x.shape, x.stride(), x.dtype
    return x.family


def geometry_of(family: ViewFamily) -> Tensor:
    """Returns a meta tensor like the root of `family`, even if that has been freed."""
    shape, strides, dtype = _roots[family]
    return torch.empty_strided(shape, strides, dtype=dtype, device="meta")


def gathered(x: Sharded) -> Tensor | None:
    """Returns the whole copy that the split `x` keeps until the next write, if it has one."""
    return (x.cached_layouts or {}).get(((), None))


def root_of(x: Sharded) -> Sharded:
    return x.family.root if x.family else x


@compat.unrecorded
def detached(x: Sharded) -> Sharded:
    """Returns a tensor that shares the memory of `x`, but not its history and its views."""
    copy: Sharded
    if x.head:
        copy = x.head.detached()
    else:
        copy = from_local(x.call, x.local.detach(), x.axes, x.placement)
    copy.strides = x.strides
    return copy


def keep_detached_base(family: ViewFamily) -> None:
    """Keeps the values of the root for detached views and other ranks, which may outlive it."""
    family.detached_base = detached(family.root)
    if family.shard:
        family.shard.update(detached(family.detached_base))


def unlink(x: Sharded) -> None:
    """Takes `x` out of its family, so that it no longer follows writes to the others."""
    if x.family:
        x.family.views = [ref for ref in x.family.views if ref() is not x]
    _forget_family(x)


def _forget_family(x: Sharded) -> None:
    x.family = None
    x.steps = ()
    x.base = None


def members(x: Sharded) -> list[Sharded]:
    """Returns the root of `x`, followed by its live views."""
    return members_of(x.family) if x.family else [x]


def members_of(family: ViewFamily) -> list[Sharded]:
    views = (ref() for ref in family.views)
    return [family.root, *(view for view in views if view is not None)]


def can_write_shards(x: Tensor, adds_history: bool) -> bool:
    """Whether a write to the shard of `x` reaches its root on every rank. Collective.

    It may change the layout of the root to achieve that.
    """
    if not is_split(x):
        return False
    if not (x.family and x.steps):  # it is no view
        return True
    if adds_history and x.base is None:  # it is detached, and would lose that when it is stale
        return False
    root = x.family.root
    if root.template is not None:  # the view may have come from its head
        if root.head and len(root.axes) == 2:
            _replace_root(x, root, _split_by_tokens(x.call, root))
        else:
            _replace_root(x, root, root)
    if _is_alias_on_all_ranks(x, root):
        return True
    if len(root.axes) < 2:
        return False
    _replace_root(x, root, _split_by_tokens(x.call, root))
    return _is_alias_on_all_ranks(x, root)


def _is_alias_on_all_ranks(x: Sharded, root: Sharded) -> bool:
    if not is_split(x):
        return False
    with x.call.reading():
        answers = x.call.group.numbers(compat.is_alias(x.local, root.local))
    return [0] not in answers


def _split_by_tokens(call: SplitCall, root: Sharded) -> Sharded:
    """A range of the tokens of several samples is a copy, unless the tokens alone are split."""
    _, token_axis = root.axes
    placement = call.blocks(root.shape[token_axis])
    if root.head:
        return root.head.moved((token_axis,), placement)
    return redistribute(root, call, (token_axis,), placement)


def _replace_root(x: Sharded, root: Sharded, value: Sharded) -> None:
    """Gives `root` the shard of `value`, and makes its view `x` from that."""
    adopt(root, value)
    if value is not root:
        root.is_attached = False
    for view in members(x)[1:]:
        view.is_stale = True
    current(x)


def written(x: Sharded) -> None:
    """Drops all that was derived from the old values, after `x.local` has changed in place."""
    note_write(x)
    for member in members(x):
        member.cached_layouts = None
        member.filled = None
        member.origin = None
        member.logits_trace = None
        member.is_stale = member is not x and bool(member.steps)
        member.is_attached = False
        if torch.is_grad_enabled():  # earlier uses had other values
            member.misses_gradient = False
    if x.family and x.family.detached_base is not None:
        keep_detached_base(x.family)
    if torch.is_grad_enabled() or not x.steps:  # autograd refuses a view that changed without it
        reattach(x)


def make_whole(x: Sharded) -> Tensor:
    """Turns the family of `x` into whole tensors that share memory as in one process.

    Returns the plain tensor of `x`, which may be written.
    """
    note_write(x)
    full_tensor(root_of(current(x)))  # if a rank is alone here, this dissolves the family
    family = members(x)
    values = repeat_all([member.steps for member in family], full_tensor(family[0]))
    for member, value in zip(family, values, strict=True):
        if is_split(member) and not member.is_stale and member.origin is None:
            _remember_shard(member)
        adopt(member, value)
        _forget_family(member)
    return x.local


def repeat_all(paths: Sequence[Sequence[ViewStep]], root: Tensor) -> list[Tensor]:
    """Returns the view that each of `paths` makes of `root`. Views share their sources."""
    values: dict[tuple[int, ...], Tensor] = {(): root}  # by the ids of the steps
    for steps in paths:
        path: tuple[int, ...] = ()
        for step in steps:
            path += (id(step),)
            if path not in values:
                values[path] = step.repeat(values[path[:-1]])
    return [values[tuple(map(id, steps))] for steps in paths]


def _remember_shard(x: Sharded) -> None:
    """Keeps the shard of `x`, which has the gradient of earlier uses and serves `as_before`."""
    global _latest_whole
    source = from_local(x.call, x.local, x.axes, x.placement)
    source.misses_gradient = x.misses_gradient
    source.logits_trace = x.logits_trace
    source.template = x.template
    x.origin = source
    x.whole_since = _latest_whole = now()


def follow(x: Sharded) -> None:
    """Updates the whole `x` after an in-place operator, which may have changed its shape."""
    local = x.local
    x.origin = None
    x.strides = None if local.is_contiguous() else local.stride()
    if local.shape == x.shape and local.dtype == x.dtype:
        reattach(x)
    else:
        vars(x).update(shape=local.shape, ndim=local.ndim, dtype=local.dtype)
        x.is_attached = False


def keep_write(x: Sharded, copy: Tensor) -> None:
    """Gives `x` and its views the values that a kernel has written to its gathered `copy`."""
    whole = make_whole(x)
    if whole is not copy:
        whole.data.copy_(copy.detach())
    follow(x)
