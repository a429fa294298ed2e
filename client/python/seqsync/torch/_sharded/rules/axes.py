"""The table of operators that mix some axes and treat the indices of all others alone.

Such an operator runs on the shards if they are split along an axis that it leaves alone. Otherwise
the split moves to such an axis. Without one that has an index for each rank, the operator gathers.

To add an operator, add a row. Each result must have the free axes where the first operand has
them, except that it may lack all mixed axes. It must be no view, and must draw no random numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Op, each_tensor, rule, tensors_in
from seqsync.torch._sharded.rules.labels import (
    Choice,
    Labels,
    along,
    axes_of,
    choice_for,
    label_axes,
    run_on_shards,
    run_with_choice,
)
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import is_split, redistribute

_EVEN = 17 / 16  # times the mean shard; a result with a larger one is dealt out again
_KEYWORD = 99  # the position of an argument that has none


class _Dim(NamedTuple):
    """The argument that names the mixed axes."""

    position: int
    default: int | tuple[int, ...] | None = None  # None stands for all axes
    name: str = "dim"


class _Row(NamedTuple):
    """Unless it is `shared` or a number, each tensor argument has the axes of the first."""

    mixed: _Dim | slice
    shared: Collection[int | str] = ()  # positions and names of arguments that all ranks need whole
    broadcasts: bool = False
    is_plain: bool = False  # it needs nothing of `run_apart`, and so takes a faster path


def _last(count: int) -> slice:
    return slice(-count, None)


def _pools(ndim: int) -> str:
    kinds = "avg_pool max_pool lp_pool adaptive_avg_pool adaptive_max_pool max_unpool".split()
    names = [f"{kind}{ndim}d" for kind in kinds]
    return " ".join(names + [f"{name}_with_indices" for name in names if "max_pool" in name])


_ROWS = {
    # Along `dim`
    """softmax log_softmax softmin special_softmax special_log_softmax cumsum cumprod cummax cummin
    logcumsumexp argmax argmin prod median count_nonzero special_logsumexp cumsum_
    cumprod_""": _Row(_Dim(1), is_plain=True),
    "sort argsort glu": _Row(_Dim(1, -1), is_plain=True),
    "topk kthvalue": _Row(_Dim(2, -1), is_plain=True),
    "normalize": _Row(_Dim(2, 1), is_plain=True),
    "cosine_similarity": _Row(_Dim(2, 1), broadcasts=True, is_plain=True),
    "nanmedian aminmax": _Row(_Dim(1)),
    "mode": _Row(_Dim(1, -1)),
    "quantile nanquantile": _Row(_Dim(2)),
    "diff": _Row(_Dim(2, -1)),
    "cumulative_trapezoid trapezoid trapz": _Row(_Dim(_KEYWORD, -1)),
    "cross": _Row(_Dim(2), broadcasts=True),
    "linalg_cross linalg_vecdot": _Row(_Dim(_KEYWORD, -1), broadcasts=True),
    "rot90": _Row(_Dim(2, (0, 1), "dims")),
    "slice_scatter": _Row(_Dim(2, 0)),
    # With an index
    "gather scatter scatter_ scatter_add scatter_add_ scatter_reduce_": _Row(
        _Dim(1), is_plain=True
    ),
    "take_along_dim": _Row(_Dim(2), is_plain=True),
    "scatter_reduce": _Row(_Dim(1)),
    "index_fill index_copy index_reduce": _Row(_Dim(1), shared=(2, "index")),
    "index_fill_": _Row(_Dim(1), shared=(2, "index"), is_plain=True),
    "bucketize isin": _Row(slice(0), shared=(1, "boundaries", "test_elements")),
    # Fourier transforms
    "fft_fft fft_ifft fft_rfft fft_irfft fft_hfft fft_ihfft": _Row(_Dim(2, -1)),
    "fft_fft2 fft_ifft2 fft_rfft2 fft_irfft2": _Row(_Dim(2, (-2, -1))),
    "fft_fftn fft_ifftn fft_rfftn fft_irfftn": _Row(_Dim(2)),
    "fft_fftshift fft_ifftshift": _Row(_Dim(1)),
    "stft": _Row(_last(1), shared=(4, "window")),
    "istft": _Row(_last(2), shared=(4, "window")),
    # Signals, images and videos
    _pools(1): _Row(_last(1)),
    _pools(2): _Row(_last(2)),
    _pools(3): _Row(_last(3)),
    "pixel_shuffle pixel_unshuffle": _Row(_last(3)),
    "local_response_norm channel_shuffle fliplr": _Row(slice(1, 2)),
    "flipud msort": _Row(slice(1)),
    # Vectors and matrices
    "pairwise_distance": _Row(_last(1), broadcasts=True),
    "bilinear": _Row(_last(1), shared=(2, "weight", 3, "bias")),
    "tril triu tril_ triu_": _Row(_last(2), is_plain=True),
    "linalg_solve_triangular cholesky_solve": _Row(_last(2), broadcasts=True),
    # An inverse or a factorization raises for some values, and would do so on one rank only.
    "det logdet slogdet linalg_det linalg_slogdet matrix_exp linalg_matrix_exp": _Row(_last(2)),
}
TABLE = {name: row for names, row in _ROWS.items() for name in names.split()}


@rule(" ".join(TABLE))
def by_table(op: Op) -> object:
    row = TABLE[op.name]
    tensors = op.tensors()
    if not any(map(is_split, tensors)):
        return NotImplemented
    arguments = *enumerate(op.args), *op.kwargs.items()
    is_shared = [key in row.shared or not x.ndim for key, x in arguments if isinstance(x, Tensor)]
    operands = [x for x, shared in zip(tensors, is_shared, strict=True) if not shared]
    out = _free_axes(op, row, operands) if operands else None
    if out is None:
        return NotImplemented
    if row.is_plain and len(tensors) == 1:
        return along(op, [axis for axis, label in enumerate(out) if label is None])

    labels = [
        [None] * x.ndim if shared else out[-x.ndim :]
        for x, shared in zip(tensors, is_shared, strict=True)
    ]
    if row.is_plain:
        return run_on_shards(op, op.run_on, tensors, labels, out)
    return run_apart(op, tensors, labels, out)


def _free_axes(op: Op, row: _Row, operands: Sequence[Tensor]) -> Labels | None:
    """Returns the labels of the operand with the most axes, or None if the others do not fit it."""
    x = max(operands, key=lambda operand: operand.ndim)
    mixed: Collection[int]
    if isinstance(row.mixed, slice):
        mixed = range(x.ndim)[row.mixed]
    else:
        dims = op.get(row.mixed.position, row.mixed.name, row.mixed.default)
        mixed = axes_of(x, None if isinstance(dims, bool) else dims)
    if not row.broadcasts:
        others = [y for y in operands if y is not x]
        if any(y.ndim != x.ndim for y in others):
            return None
        unequal = [i for y in others for i in range(x.ndim) if y.shape[i] != x.shape[i]]
        mixed = {*mixed, *unequal}
    return [None if axis in mixed else axis for axis in range(x.ndim)]


@rule("grid_sample grid_sampler")
def grid_sample(op: Op) -> object:
    """Any point of the grid may read any pixel. Samples, channels and points are independent."""
    x, grid = op.args[0], op.get(1, "grid")
    if len(op.tensors()) != 2 or not 4 <= x.ndim == grid.ndim or len(x) != len(grid):
        return NotImplemented
    points = range(2, x.ndim)
    labels: list[Labels] = [[0, 1, *(None for _ in points)], [0, *points, None]]
    return run_apart(op, [x, grid], labels, range(x.ndim))


@rule("diagonal linalg_diagonal", "view")
def diagonal(op: Op) -> object:
    """The diagonal of two axes becomes the last axis."""
    x = op.args[0]
    first, second = (0, 1) if op.name == "diagonal" else (-2, -1)
    labels = label_axes(x, axes_of(x, (op.get(2, "dim1", first), op.get(3, "dim2", second))))
    out = [*(label for label in labels if label is not None), None]
    return run_on_shards(op, op.run, [x], [labels], out)


@rule("diag_embed", "own")
def diag_embed(op: Op) -> object:
    """The last axis becomes the diagonal of two new ones."""
    x = op.args[0]
    axes = range(x.ndim + 1)
    dims = op.get(2, "dim1", -2), op.get(3, "dim2", -1)
    new = {dim % len(axes) for dim in dims if type(dim) is int}
    if len(new) != 2:
        return NotImplemented
    kept = iter(axes)
    out = [None if axis in new else next(kept) for axis in axes]
    return run_on_shards(op, op.run, [x], [label_axes(x, [x.ndim - 1])], out)


@rule("searchsorted", "own")
def searchsorted(op: Op) -> object:
    """Each value needs its whole sorted row, or else the only row."""
    if len(op.args) != 2 or len(op.tensors()) != 2:
        return NotImplemented
    rows, x = op.args
    if not all(map(torch.is_tensor, op.args)) or not rows.ndim:
        return NotImplemented
    if rows.ndim > 1 and rows.shape[:-1] != x.shape[:-1]:
        return NotImplemented
    out = range(x.ndim)
    return run_on_shards(op, op.run_on, op.args, [label_axes(rows, [rows.ndim - 1]), out], out)


@rule("linalg_matrix_norm", "own")
def matrix_norm(op: Op) -> object:
    """The norms that need singular values raise for a NaN, and would do so on one rank only."""
    if op.get(1, "ord") in ("nuc", 2, -2):
        return NotImplemented
    return along(op, axes_of(op.args[0], op.get(2, "dim", (-2, -1))))


def run_apart(op: Op, tensors: Sequence[Tensor], labels: Sequence[Labels], out: Labels) -> object:
    """As `run_on_shards`, for an operator that may refuse empty shards or permute its strides.

    If the split has had to move to a short axis, the results move on to equal shards.
    """
    choice = choice_for(op, tensors, labels, out) if all(x.numel() for x in tensors) else None
    if choice is None:
        return NotImplemented
    result = run_filled(op.call, op.run_on, tensors, labels, [out], choice)
    expected = geometry.results(op.func, op.args, op.kwargs) or []
    for y, whole in zip(tensors_in([result], []), expected, strict=False):
        if is_split(y):
            y.strides = whole.strides
    return each_tensor(result, lambda y: evened(op.call, y, tensors))


def run_filled(
    call: SplitCall,
    run: Callable[..., object],
    tensors: Sequence[Tensor],
    labels: Sequence[Labels],
    outs: Sequence[Labels],
    choice: Choice,
) -> Any:
    """As `run_with_choice`, but an empty shard gets one index, which the results then drop.

    The rank thus has the same autograd graph as the others, and a gradient for each weight.
    """
    label = choice.labels[-1]

    def fill(shard: Tensor, shard_labels: Labels) -> Tensor:
        if shard.numel():
            return shard
        filler = shard.new_zeros([max(size, 1) for size in shard.shape])
        if filler.ndim > 2 and (filler.is_floating_point() or filler.is_complex()):
            filler.diagonal(0, -2, -1).fill_(1)  # a matrix of zeros has no inverse
        return torch.cat([shard, filler], shard_labels.index(label))

    def drop(y: Tensor, out: Labels) -> Tensor:
        kept = out if y.ndim >= len(out) else [each for each in out if each is not None]
        return y.narrow(kept.index(label), 0, 0)

    def run_shards(*shards: Tensor) -> object:
        if all(0 not in shard.shape for shard in shards):
            return run(*shards)
        remaining = iter(outs)
        result = run(*map(fill, shards, labels))
        return each_tensor(result, lambda y: drop(y, next(remaining, outs[-1])))

    return run_with_choice(call, run_shards, tensors, labels, outs, choice)


def evened(call: SplitCall, y: Tensor, operands: Sequence[Tensor]) -> Tensor:
    """Moves the result `y` to its longest axis, if its operator has had to take unequal shards.

    With 3 samples on 2 ranks, all later layers would otherwise keep two thirds on one rank.
    """
    if not is_split(y) or any(is_split(x) and x.placement == y.placement for x in operands):
        return y
    axis = max(range(y.ndim), key=lambda axis: y.shape[axis])
    blocks = call.blocks(y.shape[axis])
    present, best = (max(each.layout.counts) / each.total for each in (y.placement, blocks))
    return redistribute(y, call, (axis,), blocks) if present > _EVEN * best else y
