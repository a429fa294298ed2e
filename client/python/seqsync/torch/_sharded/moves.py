"""Moves the parts of a tensor from one layout to another."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from seqsync.errors import warn
from seqsync.torch import _compat
from seqsync.torch._sharded import foreign, geometry
from seqsync.torch._sharded.call import NeedsPadding, SplitCall, running, source_line
from seqsync.torch._sharded.placement import NOBODY, Axes, Placement, Split
from seqsync.torch._transport.group import linear_map
from seqsync.torch._transport.memory import upload

_ADDED_PADDING = (
    "reads the positions that per_rank_batches adds to give all samples one length, which are "
    "zeros; mask them, or pad the batches of all ranks to one length"
)
_PADDING = (
    "the loss depends on outputs at padded positions, which seqsync leaves zero; mask them, before "
    "any division, to get the numbers of one process"
)


def take(x: Tensor, axes: Axes, placement: Placement) -> Tensor:
    """This rank's part of the whole `x`."""
    if len(axes) == 1 and placement.first is not None:
        return x.narrow(axes[0], placement.first, placement.count)
    if len(axes) == 1:
        return x.index_select(axes[0], upload(placement.mine, x.device))
    return _part(
        as_rows(x, axes).index_select(0, upload(placement.mine, x.device)), axes, placement.sizes
    )


@_compat.unrecorded
def convert(
    call: SplitCall,
    x: Tensor,
    shape: Sequence[int],
    source: Split,
    target: Split,
    strides: Sequence[int] | None = None,
    may_fill: bool = False,
    values: Tensor | None = None,
) -> Tensor:
    """The part `x` in the layout `target`. Collective.

    Skipped padding reads as zeros if its model cannot start again, and with `may_fill`. If the
    `values` of the result are known, only its backward pass is collective.

    The result is one autograd node that saves nothing, and has a gradient in any grad mode. So it
    can be cached, and a checkpoint need not repeat it.
    """
    restarts = call.can_restart and not may_fill
    axes, placement = source
    call, origin = running.call or call, call
    with _compat.outside_transforms(), torch.inference_mode(False), torch.enable_grad():
        if len(axes) + len(target[0]) > 2 and _union(axes, target[0]) is None:
            between = axes[-1] if len(axes) == 2 else target[0][-1]
            middle = Split((between,), call.blocks(shape[between]))
            x = convert(origin, x, shape, source, middle)
            return convert(call, x, shape, middle, target)
        zeros = _zeros(call, shape, source, target) if placement.skips_padding else None
        if zeros is not None and restarts:
            raise NeedsPadding(call.operator)
        if zeros is not None and origin.is_skipping and not may_fill:
            warn(f"{call.operator} at {source_line()} {_ADDED_PADDING}")
        forward: Callable[[Tensor], Tensor]
        back: Callable[[Tensor], Tensor]
        if target[1] is None:
            forward = functools.partial(_gather, call, shape, strides, source)
            back = functools.partial(scatter_sum, axes=axes, placement=placement)
        else:
            move = _move if _union(axes, target[0]) else _switch
            forward = functools.partial(move, call, shape, source, target)
            back = functools.partial(move, call, shape, target, source)

        def adjoint(grad: Tensor) -> Tensor:
            call.enter_backward()
            if (
                zeros is not None
                and (grad.detach() != 0).logical_and_(upload(zeros, grad.device)).any()
            ):
                warn(_PADDING)
            return back(grad).detach()

        known = [] if values is None else [values]

        def apply(part: Tensor) -> Tensor:  # a second derivative calls it again
            return (known.pop() if known else forward(part)).detach()

        with call.reading():
            return foreign.covered(linear_map(x, apply, adjoint))


def add_up(call: SplitCall, x: Tensor) -> Tensor:
    """The sum of `x` over the ranks. Collective."""
    if x.is_complex():
        return torch.view_as_complex(add_up(call, torch.view_as_real(x.resolve_conj())))

    def adjoint(grad: Tensor) -> Tensor:
        call.enter_backward()
        return call.group.sum(grad)

    wide = torch.promote_types(x.dtype, torch.float32) if x.is_floating_point() else torch.int64
    call.bytes_moved += x.nbytes * _counts(call)
    with call.reading():
        total = linear_map(x.to(wide), _compat.unrecorded(call.group.sum), adjoint)
    return foreign.covered(total).to(x.dtype)


def scatter_sum(x: Tensor, axes: Axes, placement: Placement) -> Tensor:
    """The adjoint of a gather: this rank's part of the sum of every rank's whole `x`."""
    if x.is_complex():
        part = scatter_sum(torch.view_as_real(x.resolve_conj()), axes, placement)
        return torch.view_as_complex(part.contiguous())
    layout = placement.layout
    rows = as_rows(x, axes).index_select(0, upload(layout.order, x.device))
    return _part(layout.group.scatter_sum(rows, layout.counts), axes, placement.sizes)


def widen(call: SplitCall, split: Split, axes: Axes, shape: Sequence[int]) -> Placement:
    """The owner of the same parts along `axes`, which include those of `split`."""
    own, placement = split
    if own == axes:
        result: Placement = placement
        return result
    sizes, index = tuple(shape[a] for a in axes), axes.index(own[0])
    return call.memo(
        ("widen", placement, index, sizes),
        lambda: call.placement(
            placement.ranks.unsqueeze(1 - index).expand(sizes), placement.planned
        ),
    )


def with_padding(call: SplitCall, placement: Placement) -> Placement:
    """Deals the skipped indices to the ranks. No other index changes rank."""

    def deal() -> Placement:
        ranks = placement.ranks.flatten().clone()
        ranks[placement.skipped] = call.blocks(len(placement.skipped)).ranks
        return call.placement(ranks.view(placement.shape), placement.planned)

    return call.memo(("filled", placement), deal) if placement.skips_padding else placement


def _counts(call: SplitCall) -> bool:
    return call.group.size > 1 and not _compat.in_backward()


def _union(first: Axes, second: Axes) -> Axes | None:
    """The one that includes the other, if any."""
    short, long = sorted((first, second), key=len)
    return long if short == long or (len(short) < len(long) and {*short} <= {*long}) else None


def _zeros(call: SplitCall, shape: Sequence[int], source: Split, target: Split) -> Tensor | None:
    """Where the result has skipped padding, if it has any on some rank."""
    axes = _union(source[0], target[0]) or source[0]
    skipped = widen(call, source, axes, shape).ranks == NOBODY
    shares = target[1] is not None and {*target[0]} <= {*axes}
    if shares and not (skipped & (widen(call, target, axes, shape).ranks != NOBODY)).any():
        return None
    zeros = _part(skipped.view(-1, *[1] * (len(shape) - len(axes))), axes, skipped.shape)
    if not shares:
        return zeros
    sizes = [shape[a] if a in axes else 1 for a in range(len(shape))]
    return take(zeros.expand(sizes), *target)


def as_rows(x: Tensor, axes: Axes) -> Tensor:
    return x.movedim(axes, (0, 1)[: len(axes)]).flatten(0, len(axes) - 1)


def _part(rows: Tensor, axes: Axes, sizes: Sequence[int]) -> Tensor:
    return torch.unflatten(rows, 0, sizes).movedim((0, 1)[: len(axes)], axes)


def _bytes(x: Tensor) -> Tensor:
    """The transport would convert 8-bit floating-point numbers to integers."""
    return x.view(torch.uint8) if x.itemsize == 1 and x.is_floating_point() else x


def _gather(
    call: SplitCall, shape: Sequence[int], strides: Sequence[int] | None, split: Split, x: Tensor
) -> Tensor:
    axes, placement = split
    ordered = placement.layout.gather(as_rows(_bytes(x), axes))
    return _as_whole(call, ordered, x.dtype, shape, strides, split)


def assemble(
    call: SplitCall, rows: Tensor, shape: Sequence[int], strides: Sequence[int] | None, split: Split
) -> Tensor:
    """The whole tensor from the `rows` of all ranks, end to end."""
    _, placement = split
    return _as_whole(
        call, placement.layout.assemble(_bytes(rows)), rows.dtype, shape, strides, split
    )


def _as_whole(
    call: SplitCall,
    rows: Tensor,
    dtype: torch.dtype,
    shape: Sequence[int],
    strides: Sequence[int] | None,
    split: Split,
) -> Tensor:
    axes, placement = split
    whole = _part(rows, axes, placement.shape)
    whole = whole if whole.dtype == dtype else whole.view(dtype)
    own_bytes = placement.count * rows[:1].nbytes
    if _counts(call):
        call.bytes_moved += whole.nbytes - own_bytes
        call.count_gather(whole.nbytes)
    strides = (strides and geometry.compact(shape, strides)) or geometry.dense(shape)
    if geometry.same_order(shape, strides, whole.stride()):
        return whole.as_strided(shape, strides)
    return whole.new_empty_strided(shape, strides).copy_(whole)


def _move(call: SplitCall, shape: Sequence[int], source: Split, target: Split, x: Tensor) -> Tensor:
    """Between layouts along the same axes, or where one has a second axis."""
    axes = _union(source[0], target[0]) or ()
    before, after = (widen(call, split, axes, shape).layout for split in (source, target))
    rows = before.move(as_rows(_bytes(x), axes), after)
    call.bytes_moved += before.received(after) * rows[:1].nbytes * _counts(call)
    own = dict(zip(target[0], target[1].sizes, strict=True))
    part = _part(rows, axes, [own.get(axis, shape[axis]) for axis in axes])
    return part if part.dtype == x.dtype else part.view(x.dtype)


def _switch(
    call: SplitCall, shape: Sequence[int], source: Split, target: Split, x: Tensor
) -> Tensor:
    """An all-to-all from one axis to another."""
    ((old,), before), ((new,), after) = source, target
    rows = _bytes(x).movedim((new, old), (0, 1))
    rest, counts = rows.shape[2:], before.layout.counts
    send = [count * before.count * math.prod(rest) for count in after.layout.counts]
    receive = [after.count * count * math.prod(rest) for count in counts]
    order = after.layout.order
    is_sorted = len(order) == len(rows) and bool((order.diff() > 0).all())
    ordered = rows if is_sorted else rows.index_select(0, upload(order, x.device))
    pieces = call.group.exchange(ordered.flatten(), send, receive).split(receive)
    call.bytes_moved += (sum(receive) - receive[call.group.rank]) * x.itemsize * _counts(call)
    result = (rows.new_zeros if before.skips_padding else rows.new_empty)(
        after.count, before.total, *rest
    )
    for piece, held in zip(pieces, before.layout.held, strict=True):
        result.index_copy_(1, upload(held, x.device), piece.view(after.count, len(held), *rest))
    part = result.movedim((0, 1), (new, old)).contiguous()
    return part if part.dtype == x.dtype else part.view(x.dtype)
