"""Convolutions, also strided and transposed. Each rank fetches the halo of its ranges."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch import _compat
from seqsync.torch._sharded import foreign, geometry, moves
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall, running
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import Placement
from seqsync.torch._sharded.tensor import Sharded, from_local, full_tensor, is_split, to_local
from seqsync.torch._transport.layout import Layout
from seqsync.torch._transport.memory import upload

_PLAIN = "input weight bias stride padding dilation groups".split()
_TRANSPOSED = "input weight bias stride padding output_padding groups dilation".split()
_DEFAULTS = {"stride": 1, "padding": 0, "dilation": 1, "output_padding": 0}


class _Axis(NamedTuple):
    """A convolution along one axis."""

    length: int
    stride: int
    padding: int
    reach: int  # from the first tap to the last
    extra: int | None  # the output padding, if it is transposed

    @property
    def outputs(self) -> int:
        if self.extra is None:
            return (self.length + 2 * self.padding - self.reach - 1) // self.stride + 1
        return (self.length - 1) * self.stride - 2 * self.padding + self.reach + 1 + self.extra


@rule("conv1d conv2d conv3d conv_transpose1d conv_transpose2d conv_transpose3d", "own")
def convolution(op: Op) -> Any:
    call, n, names = op.call, int(op.name[-2]), _TRANSPOSED if "transpose" in op.name else _PLAIN
    options = dict(zip(names, op.args, strict=False)) | op.kwargs
    x, weight, bias = (options.pop(name, None) for name in names[:3])
    if x.ndim != n + 2 or weight.ndim != n + 2:
        return NotImplemented
    same = (mode := options.get("padding")) == "same"
    options["padding"] = 0 if mode in ("same", "valid", None) else mode
    for name in filter(names.__contains__, _DEFAULTS):
        value = options.get(name, _DEFAULTS[name])
        options[name] = ([*value] * n)[:n] if isinstance(value, list | tuple) else [value] * n
    reach = [d * (k - 1) for d, k in zip(options["dilation"], weight.shape[2:], strict=True)]
    if same and max(options["stride"]) > 1:
        return NotImplemented
    if same:
        x = F.pad(x, [width for r in reach[::-1] for width in (r // 2, r - r // 2)])
    extras = options.get("output_padding", [None] * n)
    lines = list(map(_Axis, x.shape[2:], options["stride"], options["padding"], reach, extras))
    outputs = torch.Size(max(line.outputs, 0) for line in lines)
    op.flops = 2 * len(x) * (outputs if names is _PLAIN else x.shape[2:]).numel() * weight.numel()
    weight, bias = full_tensor(weight), full_tensor(bias)
    if is_split(x) and x.axes == (0,):
        result = from_local(call, op.func(x.local, weight, bias, **options), (0,), x.placement)
        result.strides = _strides(op, x, weight, options, result.shape)
        return result
    if type(x) is not Sharded or not outputs.numel():
        return NotImplemented
    if not is_split(x) and (not running.call or outputs.numel() < MIN_TOKENS):
        return NotImplemented
    i = max(range(n), key=lambda i: (call.blocks(outputs[i]).balanced, outputs[i] >= 8, -i))
    i = i if call.blocks(outputs[i]).balanced else max(range(n), key=outputs.__getitem__)
    if is_split(x) and x.axes[-1] >= 2 and outputs[x.axes[-1] - 2] >= call.group.size:
        i = x.axes[-1] - 2
    axis, line = i + 2, lines[i]
    source = (
        moves.with_padding(call, x.placement) if x.axes == (axis,) else call.blocks(line.length)
    )
    placement, halos, own = call.memo((source, line), lambda: _plan(call, source, line))
    if is_split(x):
        rows = _fetch(call, to_local(x, (axis,), source).movedim(axis, 0), source.layout, halos)
    else:
        padded = F.pad(to_local(x).movedim(axis, -1), (0, 1)).movedim(-1, 0)
        rows = padded.index_select(0, upload(halos.mine, x.device))
    channels = weight.shape[0] if names is _PLAIN else weight.shape[1] * options.get("groups", 1)
    strides = _strides(op, x, weight, options, (len(x), channels, *outputs))
    for name in {"padding", "output_padding"} & options.keys():
        options[name][i] = 0
    y = op.func(rows.movedim(0, axis), weight, bias, **options)
    y = (
        y.narrow(axis, own, placement.count)
        if isinstance(own, int)
        else y.index_select(axis, upload(own, y.device))
    )
    result = from_local(call, y, (axis,), placement)
    result.strides = strides
    return result


def _strides(
    op: Op, x: Tensor, weight: Tensor, options: dict[str, Any], shape: tuple[int, ...]
) -> geometry.Strides | None:
    """Those of the result in one process. The backend decides whether it is channels-last, which
    the meta device does not show, so the convolution runs on a few columns."""
    if x.ndim == 3 or all(y.stride() == geometry.dense(y.shape) for y in (x, weight)):
        return None

    def probe() -> list[int]:
        reach = options["dilation"][-1] * weight.shape[-1] + 2 * options["padding"][-1]
        sizes = *x.shape[:-1], min(x.shape[-1], reach + 2 * options["stride"][-1])
        strides = geometry.dense(sizes, _order(x))
        columns = torch.empty_strided(sizes, strides, dtype=x.dtype, device=x.device).zero_()
        return _order(op.func(columns, weight.detach(), None, **options))

    key = op.name, x.shape, x.stride(), x.dtype, weight.shape, weight.stride(), repr(options)
    strides = geometry.dense(shape, op.call.memo(key, probe))
    return None if geometry.same_order(shape, strides, geometry.dense(shape)) else strides


def _order(x: Tensor) -> list[int]:
    """The axes in memory, outermost first."""
    return sorted(range(x.ndim), key=lambda axis: (-x.stride()[axis], x.shape[axis] == 1))


def _fetch(call: SplitCall, rows: Tensor, source: Layout, halos: Layout) -> Tensor:
    with call.reading():
        rows = source.move(rows, halos)
    if not _compat.in_backward():
        call.bytes_moved += source.received(halos) * rows[:1].nbytes
    return foreign.covered(rows)


def _plan(
    call: SplitCall, source: Placement, line: _Axis
) -> tuple[Placement, Layout, Tensor | int]:
    """The owner of the outputs, the inputs that each rank needs, and this rank's outputs among
    those of an unpadded convolution over its inputs, or the first of them if they are a range."""
    length, stride, padding, reach, extra = line
    outputs = torch.arange(line.outputs, device="cpu")
    if stride == 1 and len(outputs) >= length:
        middle = outputs
    elif extra is None:
        middle = outputs * stride - padding + reach // 2
    else:
        middle = (outputs + padding - reach // 2) // stride
    ranks = source.ranks[middle.clamp(0, length - 1)]
    placement = source if torch.equal(ranks, source.ranks) else call.placement(ranks)
    ranges = int((ranks.diff() != 0).sum()) + 1
    if not placement.balanced or (ranges - call.group.size) * reach > length // 4:
        placement = call.blocks(len(outputs))
    held, own = [], outputs[:0]
    for rank, rows in enumerate(placement.layout.held):
        if not len(rows):  # a convolution refuses an input that is shorter than its kernel
            held.append(outputs.new_full((reach + 1,), length))
            continue
        begins = rows.diff(prepend=rows[:1] - 2) != 1
        first, last, each = rows[begins], rows[begins.roll(-1)], begins.cumsum(0) - 1
        if extra is None:
            low, sizes = first * stride - padding, (last - first + 1 + reach // stride) * stride
        else:
            low = (first + padding - reach) // stride
            sizes = -((-last - padding) // stride) - low + 1
        offsets = sizes.cumsum(0) - sizes
        index = torch.arange(int(sizes.sum()), device="cpu") + (low - offsets).repeat_interleave(
            sizes
        )
        held.append(index.masked_fill((index < 0) | (index >= length), length))
        if rank == call.group.rank and extra is None:
            own = rows + (offsets // stride - first)[each]
        elif rank == call.group.rank:
            own = rows + padding + (offsets - low)[each] * stride
    start = int(own[0]) if len(own) else 0
    return placement, Layout(call.group, held, length), own if placement.first is None else start
