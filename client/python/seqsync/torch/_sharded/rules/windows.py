"""`unfold` and `fold`, which cut a signal into windows and add windows up again.

Along a split axis they need the halos of a convolution and of a transposed one; see convolution.py.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.rules.convolution import KernelAxis, run_with_halos
from seqsync.torch._sharded.rules.labels import along, run_unmoved
from seqsync.torch._sharded.semantics import geometry, views
from seqsync.torch._sharded.tensor import Sharded, is_split


@rule("unfold", "view")
def unfold(op: Op) -> object:
    """`Tensor.unfold` and `F.unfold` are different operators with one name."""
    x = op.args[0]
    if not _is_valid(op):
        return NotImplemented
    if op.func is F.unfold:
        return _image_patches(op)
    axis = op.get(1, "dimension") % x.ndim
    if axis not in x.axes:
        return op.decide(run_unmoved, x.axes, x.placement)
    size = op.get(2, "size")
    kernel = KernelAxis(x.shape[axis], op.get(3, "step"), 0, size - 1, output_padding=None)
    return run_with_halos(op.call, op.run, x, axis, kernel)


def _is_valid(op: Op) -> bool:
    """Returns whether the input is split, and PyTorch would give a result with elements."""
    if not is_split(op.args[0]):
        return False
    expected = geometry.results(op.func, op.args, op.kwargs)
    return expected is not None and 0 not in expected[0].shape


def _pair(op: Op, position: int, name: str) -> list[int]:
    """Returns an argument as a number for the height and one for the width."""
    value = op.get(position, name)
    return list(value) if isinstance(value, list | tuple) else [value, value]


def _image_patches(op: Op) -> Tensor:
    """Writes `F.unfold` out in operators that have rules."""
    sizes = _pair(op, 1, "kernel_size")
    dilations = _pair(op, 2, "dilation")
    top, left = _pair(op, 3, "padding")
    strides = _pair(op, 4, "stride")
    x = F.pad(op.args[0], (left, left, top, top))
    for size, dilation, stride in zip(sizes, dilations, strides, strict=True):
        # Each turn appends an axis, so -2 is first the height and then the width.
        x = x.unfold(-2, dilation * (size - 1) + 1, stride)[..., ::dilation]

    # From [channels, rows, columns, *kernel] to [channels * kernel, rows * columns].
    x = x.movedim((-2, -1), (-4, -3)).clone(memory_format=torch.contiguous_format)
    x = x.flatten(-5, -3).flatten(-2)
    if type(x) is Sharded:
        views.unlink(x)  # one process gives a new tensor
    return x


@rule("fold", "own")
def fold(op: Op) -> object:
    """Splits the result along its height or its width, unless the samples are split."""
    x = op.args[0]
    if not _is_valid(op):
        return NotImplemented
    if x.ndim == 3 and x.axes == (0,):
        return along(op, [1, 2])
    image = _pair(op, 1, "output_size")
    sizes = _pair(op, 2, "kernel_size")
    dilations = _pair(op, 3, "dilation")
    paddings = _pair(op, 4, "padding")
    strides = _pair(op, 5, "stride")
    kernels = list(map(_fold_axis, image, sizes, dilations, paddings, strides))

    rows, columns = (kernel.length for kernel in kernels)
    windows = x.unflatten(-1, (rows, columns))
    axis = -2 if rows >= columns or op.call.blocks(rows).balanced else -1

    def run(local: Tensor) -> Tensor:
        paddings[axis] = 0
        image[axis] = (local.shape[axis] - 1) * strides[axis] + kernels[axis].reach + 1
        options = map(tuple, (image, sizes, dilations, paddings, strides))
        return F.fold(local.flatten(-2), *options)

    return run_with_halos(op.call, run, windows, windows.ndim + axis, kernels[axis])


def _fold_axis(outputs: int, size: int, dilation: int, padding: int, stride: int) -> KernelAxis:
    reach = dilation * (size - 1)
    steps, uncovered = divmod(outputs + 2 * padding - reach - 1, stride)
    return KernelAxis(steps + 1, stride, padding, reach, output_padding=uncovered)
