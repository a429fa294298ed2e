"""Attention in PyTorch's kernels, for tensors that are staged through host memory.

The K and V of each tile of the plan are fetched and cut into blocks, which PyTorch's fused kernels
compute in the dtype of the queries. Results are merged and accumulated in float32, in plan order.
The fused kernels have neither soft-capping nor our dropout mask, so options run as plain matrix
products on small blocks.

Tensors are [rows, heads, head_dim] throughout.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from seqsync.torch._internals import compat
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan.segments import FAR
from seqsync.torch._plan.shapes import Tile
from seqsync.torch._transport.base import Exchange

SPLITS: tuple[str, ...] = ("keys",)
STREAMS = False
_MASK_SIDE = 512  # the most queries or keys of a block with an explicit mask


class Block(NamedTuple):
    """Queries and keys of a tile for one kernel call. Every query sees at least one key."""

    queries: slice
    keys: slice
    causal: bool = False  # square, because the kernels align other shapes differently
    band: tuple[int, int] | None = None  # query i of the block sees key j if low <= j - i <= high


def blocks(q0: int, q1: int, k0: int, k1: int, low: int, high: int) -> Iterator[Block]:
    """Covers each pair of queries [q0, q1) and keys [k0, k1) with low <= k - q <= high once."""
    q0 = max(q0, k0 - high)
    q1 = min(q1, k1 - low)
    k0 = max(k0, q0 + low)
    k1 = min(k1, q1 + high)
    if q0 >= q1 or k0 >= k1:
        return
    if k0 - (q1 - 1) >= low:
        if (k1 - 1) - q0 <= high:
            yield Block(slice(q0, q1), slice(k0, k1))
            return
        diagonal = q0 + high
        end = k1 - high
        yield from blocks(q0, end, k0, diagonal, low, high)
        yield Block(slice(q0, end), slice(diagonal, k1), causal=True)
        yield from blocks(end, q1, k0, k1, low, high)
    elif max(q1 - q0, k1 - k0) <= _MASK_SIDE:
        band = max(low - (k0 - q0), -_MASK_SIDE), min(high - (k0 - q0), _MASK_SIDE)
        yield Block(slice(q0, q1), slice(k0, k1), band=band)
    elif q1 - q0 >= k1 - k0:
        yield from blocks(q0, (q0 + q1) // 2, k0, k1, low, high)
        yield from blocks((q0 + q1) // 2, q1, k0, k1, low, high)
    else:
        yield from blocks(q0, q1, k0, (k0 + k1) // 2, low, high)
        yield from blocks(q0, q1, (k0 + k1) // 2, k1, low, high)


def _bias(block: Block, q: Tensor, k: Tensor) -> Tensor | None:
    """The additive mask for kernel inputs `q` and `k`. CUDA needs its rows aligned to 16."""
    if block.band is None:
        return None
    _, heads, queries, _ = q.shape
    keys = k.shape[2]
    offset = torch.arange(keys + -keys % 16, device=q.device)
    offset = offset - torch.arange(queries, device=q.device).unsqueeze(1)
    hidden = (offset < block.band[0]) | (offset > block.band[1])
    bias = q.new_zeros(hidden.shape).masked_fill(hidden, -math.inf)
    return bias.narrow(1, 0, keys).expand(1, heads, queries, keys)


def _to_kernel(rows: Tensor, like: Tensor, width: int) -> Tensor:
    """[1, heads, rows, `width`] over dense rows, with the heads and the dtype of `like`.

    The kernels need one head dimension, on CUDA a multiple of 8. Zero padding changes no product.
    """
    count, heads, dim = rows.shape
    rows = rows.to(like.dtype).unsqueeze(2).expand(count, heads, like.shape[1] // heads, dim)
    dense = like.new_zeros(count, like.shape[1], width + -width % 8)
    torch.ops.aten.copy_(dense.narrow(2, 0, dim).unflatten(1, (heads, -1)), rows)
    return dense.transpose(0, 1).unsqueeze(0)


def _from_kernel(result: Tensor, like: Tensor) -> Tensor:
    """Undoes `_to_kernel` for the tensor `like`, in float32. Repeated heads are summed."""
    _, heads, dim = like.shape
    rows = result.squeeze(0).transpose(0, 1).narrow(2, 0, dim).float()
    return rows if rows.shape[1] == heads else rows.unflatten(1, (heads, -1)).sum(2)


def _has_flash(q: Tensor, block: Block, width: int) -> bool:
    """Whether CUDA's flash kernel serves both passes. Otherwise the memory-efficient one does."""
    return (
        block.band is None
        and q.dtype != torch.float32
        and width <= 192
        and torch.cuda.get_device_capability(q.device) >= (8, 0)
    )


class Fused(NamedTuple):
    """A block without options and its rows, for PyTorch's fused kernels."""

    block: Block
    q: Tensor
    k: Tensor
    scale: float

    def forward(self, v: Tensor) -> tuple[Tensor, Tensor]:
        """The output and the log-sum-exp, [rows, heads], of the block's rows `q`, `k` and `v`."""
        block, q, k, scale = self
        width = max(q.shape[2], v.shape[2])
        inputs = [_to_kernel(rows, q, width) for rows in (q, k, v)]
        bias = _bias(block, inputs[0], inputs[1])
        if q.device.type == "cpu":
            result = compat.cpu_attention(*inputs, 0.0, block.causal, attn_mask=bias, scale=scale)
        elif _has_flash(q, block, width):
            result = compat.flash_attention(*inputs, 0.0, block.causal, scale=scale)
        else:
            result = compat.efficient_attention(*inputs, bias, True, 0.0, block.causal, scale=scale)
        out = _from_kernel(result[0], q.new_empty(0, q.shape[1], v.shape[2]))
        return out, result[1].squeeze(0).narrow(1, 0, len(q)).t()

    def backward(self, v: Tensor, out: Tensor, lse: Tensor, grad_out: Tensor) -> Sequence[Tensor]:
        """The block's share of dq, dk and dv. `out` and `lse` are over all keys of each row."""
        block, q, k, scale = self
        width = max(q.shape[2], v.shape[2])
        inputs = [_to_kernel(rows, q, width) for rows in (grad_out, q, k, v)]
        bias = _bias(block, inputs[1], inputs[2])
        out = _to_kernel(out, q, width)
        lse = lse.t().unsqueeze(0)
        rng = torch.zeros((), dtype=torch.int64, device="cpu")  # not read without dropout
        if q.device.type == "cpu":
            dq, dk, dv = compat.cpu_attention_backward(
                *inputs, out, lse, 0.0, block.causal, attn_mask=bias, scale=scale
            )
        elif _has_flash(q, block, width):
            lse = lse.clone(memory_format=torch.contiguous_format)
            sizes = None, None, len(q), len(k)
            dq, dk, dv = compat.flash_attention_backward(
                *inputs, out, lse, *sizes, 0.0, block.causal, rng, rng, scale=scale
            )
        else:
            # As the forward kernel leaves it: padded to a multiple of 32 rows, except on ROCm.
            lse = pad(lse, (0, 0 if torch.version.hip else -len(q) % 32), value=math.inf)
            lse = lse.clone(memory_format=torch.contiguous_format)
            wanted = [True, True, True, False]
            dq, dk, dv, _ = compat.efficient_attention_backward(
                *inputs, bias, out, lse, rng, rng, 0.0, wanted, block.causal, scale=scale
            )
        return _from_kernel(dq, q), _from_kernel(dk, k), _from_kernel(dv, v)


class Dense:
    """A block with options, computed in float32. Its passes are called as those of `Fused`.

    `first` has the indices of its first query and key, from which dropout and ALiBi follow.
    """

    def __init__(
        self, block: Block, first: tuple[int, int], q: Tensor, k: Tensor, options: Options
    ) -> None:
        queries = torch.arange(len(q), device=q.device)
        keys = torch.arange(len(k), device=q.device)
        indices = queries + first[0], keys + first[1]
        self.heads = q.shape[1]
        self.k_rows = k
        self.q = self.by_head(q)
        self.k = self.by_head(k)
        self.logits, self.slope = options.logits(self.q @ self.k.mT, *indices)
        if block.band is not None:
            offset = keys - queries[:, None]
            hidden = (offset < block.band[0]) | (offset > block.band[1])
            self.logits = self.logits.masked_fill(hidden, -math.inf)
        self.keep = options.keep(self.heads, *indices)

    def by_head(self, rows: Tensor) -> Tensor:
        return rows.float().repeat_interleave(self.heads // rows.shape[1], 1).transpose(0, 1)

    def weights(self, lse: Tensor) -> Tensor:
        return (self.logits - lse.masked_fill(lse == -math.inf, 0).unsqueeze(2)).exp()

    def forward(self, v: Tensor) -> tuple[Tensor, Tensor]:
        lse = self.logits.logsumexp(2)
        return ((self.weights(lse) * self.keep) @ self.by_head(v)).transpose(0, 1), lse.t()

    def backward(self, v: Tensor, out: Tensor, lse: Tensor, grad_out: Tensor) -> Sequence[Tensor]:
        weights = self.weights(lse.t())
        grad = self.by_head(grad_out)
        delta = (grad * self.by_head(out)).sum(2, keepdim=True)
        scores = weights * ((grad @ self.by_head(v).mT) * self.keep - delta) * self.slope
        dk = scores.mT @ self.q
        dv = (weights * self.keep).mT @ grad
        dq = (scores @ self.k).transpose(0, 1)
        return dq, _from_kernel(dk.unsqueeze(0), self.k_rows), _from_kernel(dv.unsqueeze(0), v)


def squares(queries: range, keys: range, band: tuple[int, int], side: int) -> Iterator[Block]:
    """Covers the pairs within `band` by blocks for `Dense`, in which a query may see no key."""
    low, high = band
    for q0 in queries[::side]:
        q1 = min(q0 + side, queries.stop)
        k_end = min(keys.stop, q1 + high)
        for k0 in range(max(keys.start, q0 + low), k_end, side):
            k1 = min(k0 + side, k_end)
            is_inside = low <= k0 - (q1 - 1) and (k1 - 1) - q0 <= high
            own_band = None if is_inside else (low - (k0 - q0), high - (k0 - q0))
            yield Block(slice(q0, q1), slice(k0, k1), band=own_band)


def _tile_blocks(tile: Tile, options: Options) -> Iterator[Block]:
    """Queries are rows of the rank's shard; keys count from the tile's first."""
    shift = tile.k_first - tile.q_first + tile.q_row
    low = max(tile.band_low, -FAR) - shift
    high = min(tile.band_high, FAR) - shift
    end = tile.q_row + tile.q_count
    if options.is_plain:
        return blocks(tile.q_row, end, 0, tile.k_count, low, high)
    return squares(range(tile.q_row, end), range(tile.k_count), (low, high), _MASK_SIDE)


def _kernel(tile: Tile, block: Block, q: Tensor, k: Tensor, options: Options) -> Fused | Dense:
    if options.is_plain:
        return Fused(block, q, k, options.scale)
    first = block.queries.start + tile.q_first - tile.q_row, block.keys.start + tile.k_first
    return Dense(block, first, q, k, options)


def nothing_seen(q: Tensor, width: int | None = None) -> tuple[Tensor, Tensor]:
    """The output and the log-sum-exp before any key, in float32."""
    out = q.new_zeros(*q.shape[:2], width or q.shape[2], dtype=torch.float32)
    return out, out.new_full(q.shape[:2], -math.inf)


def merge(out: Tensor, lse: Tensor, part: Tensor, part_lse: Tensor) -> None:
    """Adds the result of further keys to `out` and `lse`."""
    share = torch.sigmoid(part_lse - lse).masked_fill_(part_lse.isneginf(), 0)
    out.lerp_(part.float(), share.unsqueeze(2))
    torch.logaddexp(lse, part_lse, out=lse)


def with_sinks(out: Tensor, lse: Tensor, sinks: Tensor) -> tuple[Tensor, Tensor]:
    whole = torch.logaddexp(lse, sinks.to(lse))
    return out * (lse - whole).exp().nan_to_num(0).unsqueeze(2), whole


def sink_gradient(sinks: Tensor, out: Tensor, lse: Tensor, grad: Tensor) -> Tensor:
    weights = (sinks.to(lse) - lse.masked_fill(lse == -math.inf, math.inf)).exp()
    return -(weights * (out.float() * grad.float()).sum(2)).sum(0)


def forward(
    kv: Exchange, options: Options, q: Tensor, sinks: Tensor | None
) -> tuple[Tensor, Tensor]:
    out, lse = nothing_seen(q, kv.layer.value_dim)
    with kv.reading(), torch.autocast(q.device.type, enabled=False):
        # Own tiles come first, while the keys of other ranks are in transit.
        for tile in sorted(kv.tiles(), key=lambda tile: tile.is_remote):
            k, v = kv.fetch(tile, q.device)
            for block in _tile_blocks(tile, options):
                rows = block.queries
                keys = block.keys
                part, part_lse = _kernel(tile, block, q[rows], k[keys], options).forward(v[keys])
                merge(out[rows], lse[rows], part, part_lse)
    if sinks is not None:
        out, lse = with_sinks(out, lse, sinks)
    return out.to(q.dtype), lse


def backward(
    kv: Exchange, options: Options, rows: list[Tensor], sinks: Tensor | None
) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
    layer = kv.layer
    q, out, lse, grad = rows
    dq = q.new_zeros(q.shape, dtype=torch.float32)
    own = [dq.new_zeros(kv.rows, layer.kv_heads, dim) for dim in (layer.dim, layer.value_dim)]

    def gradients(tile: Tile) -> tuple[Tensor, Tensor]:
        """Adds the tile's share to dq, and returns its dK and dV."""
        k, v = kv.fetch(tile, q.device)
        dk = dq.new_zeros(k.shape)
        dv = dq.new_zeros(v.shape)
        for block in _tile_blocks(tile, options):
            queries = block.queries
            keys = block.keys
            inputs = v[keys], out[queries], lse[queries], grad[queries]
            parts = _kernel(tile, block, q[queries], k[keys], options).backward(*inputs)
            for total, part in zip((dq[queries], dk[keys], dv[keys]), parts, strict=True):
                total.add_(part)
        return dk, dv

    with kv.reading(), torch.autocast(q.device.type, enabled=False):
        tiles = kv.tiles()
        # The gradients that other ranks wait for leave first.
        kv.send_gradients((tile, gradients(tile)) for tile in tiles if tile.is_remote)
        for tile in (tile for tile in tiles if not tile.is_remote):
            for total, part in zip(own, gradients(tile), strict=True):
                total[tile.k_row : tile.k_row + tile.k_count].add_(part)
        for total, others in zip(own, kv.receive_gradients(q.device), strict=True):
            total.add_(others)
    return dq, own[0], own[1], None if sinks is None else sink_gradient(sinks, out, lse, grad)
