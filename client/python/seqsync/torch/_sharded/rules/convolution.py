"""Convolutions, also strided and transposed, that are split along the batch or a spatial axis.

An output near the edge of a shard needs inputs from other ranks, its halo. For each range of its
outputs, a rank fetches all inputs, with zeros for the padding. It joins these ranges, runs
one unpadded convolution, and drops the outputs that straddle two ranges. With 8 inputs, a kernel of
3 and a padding of 1:

    rank 0    fetches  zero 0 1 2 3 4    for the outputs 0 1 2 3
    rank 1    fetches  3 4 5 6 7 zero    for the outputs 4 5 6 7
"""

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

# The parameters of the two kinds of convolution, in order.
_PLAIN = "input weight bias stride padding dilation groups".split()
_TRANSPOSED = "input weight bias stride padding output_padding groups dilation".split()
_PER_AXIS_DEFAULTS = {"stride": 1, "padding": 0, "dilation": 1, "output_padding": 0}

_FIRST_SPATIAL = 2  # the axes before it are the batch and the channels
_LONG_AXIS = 8  # outputs; an axis with at least as many is split in preference to a shorter one

_Options = dict[str, Any]  # the arguments after the bias, by name


class _Axis(NamedTuple):
    """A convolution along one spatial axis."""

    length: int  # of the input
    stride: int
    padding: int
    reach: int  # from the first tap of the kernel to the last
    output_padding: int | None  # None unless it is transposed

    @property
    def is_transposed(self) -> bool:
        return self.output_padding is not None

    @property
    def outputs(self) -> int:
        """The length of the output."""
        if self.output_padding is None:
            return (self.length + 2 * self.padding - self.reach - 1) // self.stride + 1
        unpadded = (self.length - 1) * self.stride + self.reach + 1
        return unpadded - 2 * self.padding + self.output_padding


class _Convolution(NamedTuple):
    """Everything about a convolution but its input. The weight and the bias are whole."""

    weight: Tensor
    bias: Tensor | None
    options: _Options
    spatial_axes: list[_Axis]


class _Plan(NamedTuple):
    """What the ranks fetch and compute along the split axis."""

    placement: Placement  # of the outputs
    halos: Layout  # the inputs that each rank needs; the index past the end stands for a zero
    # This rank's outputs among those of its unpadded convolution, or the first if they are a range.
    kept: Tensor | int


@rule("conv1d conv2d conv3d conv_transpose1d conv_transpose2d conv_transpose3d", "own")
def convolution(op: Op) -> object:
    """Keeps a split along the batch, and otherwise splits a spatial axis."""
    spatial_ndim = int(op.name[-2])
    is_transposed = "transpose" in op.name
    names = _TRANSPOSED if is_transposed else _PLAIN
    options = dict(zip(names, op.args, strict=False)) | op.kwargs
    x = options.pop("input", None)
    weight = options.pop("weight", None)
    bias = options.pop("bias", None)
    if not _FIRST_SPATIAL + spatial_ndim == x.ndim == weight.ndim:
        return NotImplemented

    pads_to_same = options.get("padding") == "same"
    _expand_options(options, names, spatial_ndim)
    kernel = zip(options["dilation"], weight.shape[_FIRST_SPATIAL:], strict=True)
    reaches = [dilation * (size - 1) for dilation, size in kernel]
    if pads_to_same:
        if max(options["stride"]) > 1:
            return NotImplemented
        x = _pad_to_same(x, reaches)

    inputs = x.shape[_FIRST_SPATIAL:]
    output_padding = options.get("output_padding", [None] * spatial_ndim)
    axes = list(map(_Axis, inputs, options["stride"], options["padding"], reaches, output_padding))
    outputs = torch.Size(max(axis.outputs, 0) for axis in axes)
    kernel_positions = inputs.numel() if is_transposed else outputs.numel()
    op.flops = 2 * len(x) * kernel_positions * weight.numel()

    conv = _Convolution(full_tensor(weight), full_tensor(bias), options, axes)
    if is_split(x) and x.axes == (0,):
        local = op.func(x.local, conv.weight, conv.bias, **options)
        result = from_local(op.call, local, (0,), x.placement)
        result.strides = _result_strides(op, x, conv, result.shape)
        return result
    if not _should_split(x, outputs):
        return NotImplemented
    return _convolve_with_halos(op, x, conv, outputs)


def _expand_options(options: _Options, names: list[str], spatial_ndim: int) -> None:
    """Turns the stride, the paddings and the dilation into lists with a number for each axis."""
    if options.get("padding") in ("same", "valid", None):
        options["padding"] = 0
    for name, default in _PER_AXIS_DEFAULTS.items():
        if name not in names:
            continue
        value = options.get(name, default)
        values = list(value) if isinstance(value, list | tuple) else [value]
        options[name] = (values * spatial_ndim)[:spatial_ndim]


def _pad_to_same(x: Tensor, reaches: list[int]) -> Tensor:
    """Returns `x` with the zeros of `padding="same"`, of which the right side may have one more."""
    widths = []
    for reach in reversed(reaches):
        widths += [reach // 2, reach - reach // 2]
    return F.pad(x, widths)


def _should_split(x: Tensor, outputs: torch.Size) -> bool:
    """Returns whether to split a spatial axis. A whole input is split only within a model call."""
    if type(x) is not Sharded or not outputs.numel():
        return False
    if is_split(x):
        return True
    return running.call is not None and outputs.numel() >= MIN_TOKENS


def _choose_axis(call: SplitCall, x: Sharded, outputs: torch.Size) -> int:
    """Returns the axis of `x` to split.

    The present split axis stays if it has an output for every rank. Otherwise it is the first axis
    whose blocks are balanced, a long one if possible, or failing that the longest axis.
    """
    lengths = dict(enumerate(outputs, _FIRST_SPATIAL))
    balanced = [axis for axis, length in lengths.items() if call.blocks(length).balanced]
    if is_split(x) and lengths.get(x.axes[-1], 0) >= call.group.size:
        return x.axes[-1]
    for axis in balanced:
        if lengths[axis] >= _LONG_AXIS:
            return axis
    if balanced:
        return balanced[0]
    return max(lengths, key=lambda axis: lengths[axis])


def _convolve_with_halos(op: Op, x: Sharded, conv: _Convolution, outputs: torch.Size) -> Sharded:
    """Returns the convolution of `x`, split along an axis of its spatial shape `outputs`."""
    call = op.call
    axis = _choose_axis(call, x, outputs)
    spatial = conv.spatial_axes[axis - _FIRST_SPATIAL]
    if is_split(x) and x.axes == (axis,):
        source = moves.with_padding(call, x.placement)
    else:
        source = call.blocks(spatial.length)
    plan = call.memo((source, spatial), lambda: _plan(call, source, spatial))
    rows = _fetch_rows(call, x, axis, source, plan.halos)

    if spatial.is_transposed:
        channels = conv.weight.shape[1] * conv.options.get("groups", 1)
    else:
        channels = conv.weight.shape[0]
    strides = _result_strides(op, x, conv, (len(x), channels, *outputs))

    # The plan accounts for the padding along the split axis.
    for name in {"padding", "output_padding"} & conv.options.keys():
        conv.options[name][axis - _FIRST_SPATIAL] = 0
    local = op.func(rows.movedim(0, axis), conv.weight, conv.bias, **conv.options)
    if isinstance(plan.kept, int):
        local = local.narrow(axis, plan.kept, plan.placement.count)
    else:
        local = local.index_select(axis, upload(plan.kept, local.device))
    result = from_local(call, local, (axis,), plan.placement)
    result.strides = strides
    return result


def _fetch_rows(call: SplitCall, x: Sharded, axis: int, source: Placement, halos: Layout) -> Tensor:
    """Returns the inputs that this rank needs, with `axis` first. Collective if `x` is split."""
    if not is_split(x):
        with_zero_row = F.pad(to_local(x).movedim(axis, -1), (0, 1)).movedim(-1, 0)
        return with_zero_row.index_select(0, upload(halos.local_indices, x.device))
    rows: Tensor = to_local(x, (axis,), source).movedim(axis, 0)
    with call.reading():
        rows = source.layout.move(rows, halos)
    if not _compat.in_backward():
        call.bytes_moved += source.layout.received(halos) * rows[:1].nbytes
    return foreign.mark_covered(rows)


def _result_strides(
    op: Op, x: Tensor, conv: _Convolution, shape: tuple[int, ...]
) -> geometry.Strides | None:
    """Returns the strides of the result in one process, or None if it is contiguous.

    The backend decides whether the result is channels-last, which the meta device does not show.
    So the convolution runs on a few columns.
    """
    weight = conv.weight
    options = conv.options
    if x.ndim == 3 or all(y.stride() == geometry.dense(y.shape) for y in (x, weight)):
        return None

    def probe() -> list[int]:
        reach = options["dilation"][-1] * weight.shape[-1] + 2 * options["padding"][-1]
        width = min(x.shape[-1], reach + 2 * options["stride"][-1])
        sizes = *x.shape[:-1], width
        strides = geometry.dense(sizes, _memory_order(x))
        columns = torch.empty_strided(sizes, strides, dtype=x.dtype, device=x.device).zero_()
        return _memory_order(op.func(columns, weight.detach(), None, **options))

    key = op.name, x.shape, x.stride(), x.dtype, weight.shape, weight.stride(), repr(options)
    strides = geometry.dense(shape, op.call.memo(key, probe))
    return None if geometry.same_order(shape, strides, geometry.dense(shape)) else strides


def _memory_order(x: Tensor) -> list[int]:
    """Returns the axes of `x` in their order in memory, outermost first."""
    return sorted(range(x.ndim), key=lambda axis: (-x.stride()[axis], x.shape[axis] == 1))


def _plan(call: SplitCall, source: Placement, axis: _Axis) -> _Plan:
    """Returns the plan for an input that has the placement `source` along `axis`."""
    placement = _place_outputs(call, source, axis)
    needed = []
    kept = torch.empty(0, dtype=torch.int64, device="cpu")
    for rank, outputs in enumerate(placement.layout.indices_by_rank):
        if not len(outputs):  # a convolution refuses an input that is shorter than its kernel
            needed.append(outputs.new_full((axis.reach + 1,), axis.length))
            continue
        ranges = _Ranges(axis, outputs)
        needed.append(ranges.input_indices())
        if rank == call.group.rank:
            kept = ranges.output_positions()

    halos = Layout(call.group, needed, axis.length)
    if placement.first is None:  # some rank has several ranges
        return _Plan(placement, halos, kept)
    return _Plan(placement, halos, int(kept[0]) if len(kept) else 0)


def _place_outputs(call: SplitCall, source: Placement, axis: _Axis) -> Placement:
    """Returns a placement that has each output on the rank of a nearby input.

    If that is unbalanced, or has so many ranges that their halos are costly, it returns blocks.
    """
    outputs = torch.arange(axis.outputs, device="cpu")
    if axis.stride == 1 and axis.outputs >= axis.length:
        nearby_inputs = outputs
    elif axis.is_transposed:
        nearby_inputs = (outputs + axis.padding - axis.reach // 2) // axis.stride
    else:
        nearby_inputs = outputs * axis.stride - axis.padding + axis.reach // 2
    ranks = source.ranks[nearby_inputs.clamp(0, axis.length - 1)]
    placement = source if torch.equal(ranks, source.ranks) else call.placement(ranks)

    range_count = int((ranks.diff() != 0).sum()) + 1
    extra_halo_rows = (range_count - call.group.size) * axis.reach
    if not placement.balanced or extra_halo_rows > axis.length // 4:
        return call.blocks(axis.outputs)
    return placement


class _Ranges:
    """The ranges of consecutive outputs on one rank, and the range of inputs that each needs."""

    def __init__(self, axis: _Axis, outputs: Tensor) -> None:
        self._axis = axis
        self._outputs = outputs
        begins_range = outputs.diff(prepend=outputs[:1] - 2) != 1
        self._range_of_output = begins_range.cumsum(0) - 1

        # The tensors below have an entry for each range.
        self._first_output = outputs[begins_range]
        last_output = outputs[begins_range.roll(-1)]
        if axis.is_transposed:
            self._first_input = (self._first_output + axis.padding - axis.reach) // axis.stride
            last_input = (last_output + axis.padding + axis.stride - 1) // axis.stride
            self._input_count = last_input - self._first_input + 1
        else:
            self._first_input = self._first_output * axis.stride - axis.padding
            output_count = last_output - self._first_output + 1
            # A multiple of the stride, so that the kernel meets the start of the next range.
            self._input_count = (output_count + axis.reach // axis.stride) * axis.stride
        self._offset = self._input_count.cumsum(0) - self._input_count  # in the fetched rows

    def input_indices(self) -> Tensor:
        """Returns the inputs of all ranges end to end, with the axis's length for each zero."""
        length = self._axis.length
        shifts = (self._first_input - self._offset).repeat_interleave(self._input_count)
        index = torch.arange(len(shifts), device="cpu") + shifts
        return index.masked_fill((index < 0) | (index >= length), length)

    def output_positions(self) -> Tensor:
        """Returns where the outputs lie in an unpadded convolution over `input_indices`."""
        axis = self._axis
        if axis.is_transposed:
            shifts = (self._offset - self._first_input) * axis.stride + axis.padding
        else:
            shifts = self._offset // axis.stride - self._first_output
        positions: Tensor = self._outputs + shifts[self._range_of_output]
        return positions
