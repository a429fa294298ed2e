"""Convolutions, also strided and transposed, that are split along the batch or a spatial axis.

An output near the edge of a shard needs inputs from other ranks, its halo. For each range of its
outputs, a rank fetches all inputs, with zeros for the padding. It joins these ranges, runs
one unpadded convolution, and drops the outputs that straddle two ranges. With 8 inputs, a kernel of
3 and a padding of 1:

    rank 0    fetches  zero 0 1 2 3 4    for the outputs 0 1 2 3
    rank 1    fetches  3 4 5 6 7 zero    for the outputs 4 5 6 7
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._plan.runs import Array, Runs, as_array, indices_of, offsets_of
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall, running
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import Basis, Placement
from seqsync.torch._sharded.rules.halos import HaloConvolution
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import Sharded, from_local, full_tensor, is_split, to_local
from seqsync.torch._transport.layout import HeldRanges, Layout, Route
from seqsync.torch._transport.memory import upload

# The parameters of the two kinds of convolution, in order.
_PLAIN = "input weight bias stride padding dilation groups".split()
_TRANSPOSED = "input weight bias stride padding output_padding groups dilation".split()
_PER_AXIS_DEFAULTS = {"stride": 1, "padding": 0, "dilation": 1, "output_padding": 0}

_FIRST_SPATIAL = 2  # the axes before it are the batch and the channels
_LONG_AXIS = 8  # outputs; an axis with at least as many is split in preference to a shorter one
_SHARE_SLACK = (
    1.25  # an axis may be split if a rank needs at most this much more than with the best
)

_Options = dict[str, Any]  # the arguments after the bias, by name


class KernelAxis(NamedTuple):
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

    @property
    def overlap(self) -> int:
        """The number of positions that two adjacent windows share."""
        return max(self.reach + 1 - self.stride, 0)

    def largest_share(self, ranks: int) -> float:
        """Estimates the part of the axis that a rank needs, with its halo."""
        windows = self.length if self.is_transposed else self.outputs
        return (math.ceil(windows / ranks) + self.overlap / self.stride) / windows


class _Convolution(NamedTuple):
    """Everything about a convolution but its input. The weight and the bias are whole."""

    weight: Tensor
    bias: Tensor | None
    options: _Options
    spatial_axes: list[KernelAxis]


class _Plan(NamedTuple):
    """What the ranks fetch and compute along the split axis."""

    placement: Placement  # of the outputs
    halos: Layout  # the inputs that each rank needs; those beyond the ends are zeros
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
    axes = list(
        map(KernelAxis, inputs, options["stride"], options["padding"], reaches, output_padding)
    )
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


def _candidate_axes(kernels: list[KernelAxis], ranks: int) -> dict[int, int]:
    """Returns the number of outputs along each axis whose halos are not much above the least.

    This rules out the few frames that a causal VAE computes at a time. Its cache of the last frames
    would also lie on the last rank alone.
    """
    has_halos = any(kernel.overlap for kernel in kernels)
    limit = _SHARE_SLACK * min(kernel.largest_share(ranks) for kernel in kernels)
    return {
        axis: kernel.outputs
        for axis, kernel in enumerate(kernels, _FIRST_SPATIAL)
        if not has_halos or kernel.largest_share(ranks) <= limit
    }


def _choose_axis(call: SplitCall, x: Sharded, kernels: list[KernelAxis]) -> int:
    """Returns the axis of `x` to split, among the candidates.

    The present split axis stays if it has an output for every rank. Otherwise it is the first axis
    whose blocks are balanced, a long one if possible, or failing that the longest axis.
    """
    lengths = _candidate_axes(kernels, call.group.size)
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
    axis = _choose_axis(call, x, conv.spatial_axes)
    spatial = conv.spatial_axes[axis - _FIRST_SPATIAL]
    source, plan = _cached_plan(call, x, axis, spatial)
    if _is_patch_embedding(x, conv):
        call.most_tokens = max(call.most_tokens, len(x) * outputs.numel())
        if spatial.outputs % call.group.size:
            plan = plan._replace(placement=call.placement(plan.placement.runs, Basis.PATCHES))
    elif not is_split(x):
        call.has_split_pixels = True

    if spatial.is_transposed:
        channels = conv.weight.shape[1] * conv.options.get("groups", 1)
    else:
        channels = conv.weight.shape[0]
    strides = _result_strides(op, x, conv, (len(x), channels, *outputs))

    # The plan accounts for the padding along the split axis.
    for name in {"padding", "output_padding"} & conv.options.keys():
        conv.options[name][axis - _FIRST_SPATIAL] = 0
    local = _convolve_locally(op, x, conv, axis, source, plan.halos)
    result = _own_outputs(call, local, axis, plan)
    result.strides = strides
    return result


def _is_patch_embedding(x: Tensor, conv: _Convolution) -> bool:
    """Returns whether the split begins here, with patches of an image or a video."""
    axes = conv.spatial_axes
    has_patches = not any(axis.overlap or axis.is_transposed for axis in axes)
    return has_patches and len(axes) > 1 and not is_split(x)


def run_with_halos(
    call: SplitCall, run: Callable[[Tensor], Tensor], x: Tensor, axis: int, spatial: KernelAxis
) -> Sharded:
    """Runs another operator with sliding windows. `run` computes it without padding `axis`."""
    source, plan = _cached_plan(call, x, axis, spatial)
    local = to_local(x, (axis,), source)
    route = source.layout.route(plan.halos)
    if route is not None:
        local = route.join(local, _fetch_halos(call, route, local, axis), axis)
    return _own_outputs(call, run(local), axis, plan)


def _cached_plan(
    call: SplitCall, x: Tensor, axis: int, spatial: KernelAxis
) -> tuple[Placement, _Plan]:
    """Returns the placement that the input `x` must have along `axis`, and the plan for it."""
    if is_split(x) and x.axes == (axis,):
        source = moves.with_padding(call, x.placement)
    else:
        source = call.blocks(spatial.length)
    return source, call.table(("halos", source, spatial), lambda: _plan(call, source, spatial))


def _fetch_halos(call: SplitCall, route: Route, local: Tensor, axis: int) -> Tensor | None:
    with call.reading():
        arrived = route.exchange(local, axis)
    if arrived is not None:
        moves.count_bytes(call, arrived.nbytes)
    return arrived


def _own_outputs(call: SplitCall, local: Tensor, axis: int, plan: _Plan) -> Sharded:
    """Wraps this rank's outputs among those that it has computed."""
    if not isinstance(plan.kept, int):
        local = local.index_select(axis, upload(plan.kept, local.device))
    elif local.shape[axis] != plan.placement.count:
        local = local.narrow(axis, plan.kept, plan.placement.count)
    return from_local(call, local, (axis,), plan.placement)


def _convolve_locally(
    op: Op, x: Sharded, conv: _Convolution, axis: int, source: Placement, halos: Layout
) -> Tensor:
    """Returns the convolution of the inputs that this rank needs. Collective if `x` is split."""
    local = to_local(x, (axis,), source) if is_split(x) else _take_halos(to_local(x), axis, halos)
    route = source.layout.route(halos) if is_split(x) else None
    if route is None:
        result: Tensor = op.func(local, conv.weight, conv.bias, **conv.options)
        return result
    arrived = _fetch_halos(op.call, route, local, axis)
    convolve = HaloConvolution(op.func, conv.options, route, axis)
    return convolve(local, arrived, conv.weight, conv.bias)


def _take_halos(whole: Tensor, axis: int, halos: Layout) -> Tensor:
    """Returns the inputs that this rank needs of a whole tensor. They are one range."""
    (first,), (length,) = (each.tolist() for each in halos.local_ranges)
    start = min(max(first, 0), halos.total)
    stop = min(max(first + length, 0), halos.total)
    inside = whole.narrow(axis, start, stop - start)
    left = min(max(-first, 0), length)
    right = length - left - (stop - start)
    if left == right == 0:
        return inside
    later_axes = whole.ndim - 1 - axis
    return F.pad(inside, [0, 0] * later_axes + [left, right])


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


def _plan(call: SplitCall, source: Placement, axis: KernelAxis) -> _Plan:
    """Returns the plan for an input that has the placement `source` along `axis`."""
    placement = _place_outputs(call, source, axis)
    holders, first_output, output_count = placement.layout.ranges
    first_input, input_count = _inputs_of(axis, first_output, output_count)

    # A rank without outputs gets zeros, as a convolution refuses an input shorter than its kernel.
    idle = np.flatnonzero(as_array(placement.layout.counts) == 0)
    at = holders.searchsorted(idle)
    needed = HeldRanges(
        np.insert(holders, at, idle),
        np.insert(first_input, at, axis.length),
        np.insert(input_count, at, axis.reach + 1),
    )
    halos = Layout(call.group, needed, axis.length, source.meter)

    # Where each range of outputs begins in an unpadded convolution over the fetched inputs.
    is_local = holders == call.group.rank
    offsets = offsets_of(input_count[is_local])
    if axis.is_transposed:
        shifts = (offsets - first_input[is_local]) * axis.stride + axis.padding
        kept = first_output[is_local] + shifts
    else:
        kept = offsets // axis.stride
    if placement.first is None:  # some rank has several ranges
        positions = indices_of(kept, output_count[is_local])
        return _Plan(placement, halos, source.meter.tensor(positions))
    return _Plan(placement, halos, int(kept[0]) if len(kept) else 0)


def _place_outputs(call: SplitCall, source: Placement, axis: KernelAxis) -> Placement:
    """Returns a placement that has each output on the rank of a nearby input.

    If that is unbalanced, or has so many ranges that their halos are costly, it returns blocks.
    """
    # The first output that belongs to each run of inputs after the first.
    inputs = source.runs.starts[1:]
    shift = axis.padding - axis.reach // 2
    if axis.stride == 1 and axis.outputs >= axis.length:
        outputs = inputs
    elif axis.is_transposed:
        outputs = inputs * axis.stride - shift
    else:
        outputs = (inputs + shift + axis.stride - 1) // axis.stride
    lengths = np.diff(outputs.clip(0, axis.outputs), prepend=0, append=axis.outputs)
    ranks = Runs(source.runs.values, lengths)
    placement = source if ranks.key == source.runs.key else call.placement(ranks)

    extra_halo_rows = (len(ranks.values) - call.group.size) * axis.reach
    if not placement.balanced or extra_halo_rows > axis.length // 4:
        return call.blocks(axis.outputs)
    return placement


def _inputs_of(axis: KernelAxis, first: Array, count: Array) -> tuple[Array, Array]:
    """Returns the first input and the number of inputs that each range of outputs needs."""
    if axis.is_transposed:
        last = first + count - 1
        first_input = (first + axis.padding - axis.reach) // axis.stride
        last_input = (last + axis.padding + axis.stride - 1) // axis.stride
        return first_input, last_input - first_input + 1
    # A multiple of the stride, so that the kernel meets the start of the next range.
    input_count = (count + axis.reach // axis.stride) * axis.stride
    return first * axis.stride - axis.padding, input_count
