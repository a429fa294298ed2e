"""A step of the explicit API: one batch, sharded over the ranks."""

from __future__ import annotations

import functools
import math
import os
from collections import Counter
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync import _c
from seqsync.errors import Error, UnsupportedError
from seqsync.torch import _attention
from seqsync.torch._gradients import after_backward, from_shard
from seqsync.torch._job import Batch, Exchange, Job, Layer
from seqsync.torch._layout import Layout
from seqsync.torch._mask import Mask

if TYPE_CHECKING:
    from seqsync.torch._context import Context


class Step:
    """One forward and backward pass over a batch. `Context.step` creates it.

    The sequences of the batch lie end to end. A *whole* tensor has one row for each token of the
    batch, and a *shard* has one row for each token of this rank, which may be none. All ranks make
    the same calls in the same order. Every method is differentiable.
    """

    def __init__(self, context: Context, job: Job, batch: Batch) -> None:
        self._context = context
        self._group = context._group
        self._batch = batch
        self._jobs = [job]
        self._layout = job.layout
        self._used: Counter[Layer] = Counter()
        self._published: list[Exchange] = []  # which a recomputation may use again
        self._differentiated: set[tuple[Job, int]] = set()
        self._loss = math.nan
        self._open = self._in_block = True
        self._awaits_backward = self._in_backward = False

    @property
    def indices(self) -> Tensor:
        """The row in a whole tensor of each token of this rank."""
        return self._layout.mine.clone()

    @property
    def sequence_ids(self) -> Tensor:
        """The number of the sequence of each token of this rank."""
        return torch.searchsorted(self._starts, self._layout.mine, right=True) - 1

    @property
    def positions(self) -> Tensor:
        """The position within its sequence of each token of this rank."""
        return self._layout.mine - self._starts[self.sequence_ids]

    @functools.cached_property
    def _starts(self) -> Tensor:
        return torch.tensor([0, *self._batch.lengths], device="cpu").cumsum(0)

    def shard(self, x: Tensor) -> Tensor:
        """This rank's rows of the whole tensor `x`. `x` receives the whole gradient."""
        self._context._gradients.sharded |= torch.is_grad_enabled() and not self._in_backward
        return self._layout.shard(self.replicate(x))

    def replicate(self, x: Tensor) -> Tensor:
        """Marks an input that all ranks use whole, so that it receives the whole gradient.

        Parameters of the context's module do not need it.
        """
        return self._group.replicate(x)

    def gather(self, x: Tensor) -> Tensor:
        """The whole tensor, from the shard `x` of every rank."""
        return self._watch(self._layout.gather(x))

    def sum(self, x: Tensor) -> Tensor:
        """The sum of all elements of `x` on all ranks."""
        wide = torch.promote_types(x.dtype, torch.float32) if x.is_floating_point() else None
        return self._watch(self._group.sum(x.sum(dtype=wide)))

    def mean(self, x: Tensor) -> Tensor:
        """The mean of all elements of `x` on all ranks, or 0 if there are none."""
        return self.sum(x) / max(1, sum(self._group.lengths(x.reshape(-1))))

    def attention(
        self,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        *,
        mask: Mask | None = None,
        scale: float | None = None,
    ) -> Tensor:
        """Self-attention across the ranks on shards of shape [tokens, heads, head_dim].

        `k` and `v` may have fewer heads than `q`. `mask` replaces the masks of the batch for this
        layer and stays the same from step to step. `scale` defaults to 1 / sqrt(head_dim).
        """
        self._layout.check(k, "k")
        own = mask if any(mask != other for other in self._batch.masks) else None
        return self._attend(q, k, v, scale, own, cross=False)

    def cross_attention(
        self, q: Tensor, k: Tensor, v: Tensor, *, scale: float | None = None
    ) -> Tensor:
        """Attention of the shard `q` over the context tokens of each query's sequence.

        `k` and `v` are whole on every rank: [sum(context_lengths), heads, head_dim].
        """
        if len(k) != sum(self._batch.context_lengths):
            raise Error(
                f"k has {len(k)} rows, but the context_lengths of the step add up to "
                f"{sum(self._batch.context_lengths)}"
            )
        return self._attend(q, k, v, scale, None, cross=True)

    def convolve(
        self, function: Callable[[Tensor], Tensor], x: Tensor, left: int, right: int
    ) -> Tensor:
        """A convolution along each sequence of the shard `x`, [tokens, channels].

        The halo of `left` rows before and `right` rows after each token comes from the ranks that
        hold them, and is zero beyond the ends of a sequence. `function` is the convolution without
        padding: it maps [left + n + right, channels] to n rows.
        """
        self._layout.check(x, "x")
        _check_dtype(x)
        if x.dim() != 2 or min(left, right) < 0 or left + right == 0:
            raise Error(
                "convolve takes x of shape [tokens, channels] and a halo of at least one row, "
                f"not shape {tuple(x.shape)}, left={left} and right={right}"
            )
        channels, halo = x.shape[1], left + right
        exchange = self._take(Layer(1, 1, (channels + 1) // 2, Mask.window(left, right), halo=True))
        job = exchange.job
        rows = F.pad(self._layout.move(x, job.layout), (0, channels % 2))
        padded = _attention.Halo.apply(rows, exchange, self._claim)[:, :channels]
        if len(padded) == 0:  # a convolution refuses an input shorter than its kernel
            padded = F.pad(padded, (0, 0, 0, halo + 1))
        result = function(padded)
        if len(result) != len(padded) - halo:
            raise Error(
                f"the convolution must map {len(padded)} rows to {len(padded) - halo}, but gave "
                f"shape {tuple(result.shape)}; it needs no padding, stride 1 and {halo + 1} taps"
            )
        counts = torch.tensor([count for _, count in job.chunks()], dtype=torch.int64)
        own = torch.arange(len(rows)) + halo * torch.repeat_interleave(counts)
        return job.layout.move(result.index_select(0, own.to(result.device)), self._layout)

    def to_temporal(self, x: Tensor) -> Tensor:
        """Switches a shard to the temporal layout: all frames at some spatial positions.

        Frames are those of `Mask.frames`. A sequence with another mask is one frame.
        """
        return self._layout.move(x, self._temporal)

    def to_spatial(self, x: Tensor) -> Tensor:
        """The inverse of `to_temporal`."""
        return self._temporal.move(x, self._layout)

    def temporal_attention(
        self, q: Tensor, k: Tensor, v: Tensor, *, causal: bool = False, scale: float | None = None
    ) -> Tensor:
        """Attention from frame to frame at each spatial position, in the temporal layout."""
        _check_heads(q, k, v)
        self._temporal.check(q, "q")
        self._temporal.check(k, "k")
        counts = torch.searchsorted(self._temporal.mine, self._starts).diff().tolist()
        results = [q[:0] + (k[:0].sum() + v[:0].sum())]  # keeps a rank without rows in the graph
        for i, parts in enumerate(zip(*(x.split(counts) for x in (q, k, v)), strict=True)):
            if counts[i] > 0:
                a, b, c = (x.unflatten(0, (self._frames(i), -1)).permute(1, 2, 0, 3) for x in parts)
                out = F.scaled_dot_product_attention(
                    a, b, c, is_causal=causal, scale=scale, enable_gqa=True
                )
                results.append(out.permute(2, 0, 1, 3).flatten(0, 1))
        return torch.cat(results)

    def _frames(self, sequence: int) -> int:
        length, mask = self._batch.lengths[sequence], self._batch.masks[sequence]
        size = mask.second if mask.kind == _c.MASK_SPATIAL else length
        if length % size:
            raise Error(f"sequence {sequence} has {length} tokens, not whole frames of {size}")
        return length // size

    @functools.cached_property
    def _temporal(self) -> Layout:
        self._check_open()
        return Layout.of_ranks(self._group, self._jobs[0].temporal_indices(), self._layout.total)

    def _attend(
        self, q: Tensor, k: Tensor, v: Tensor, scale: float | None, mask: Mask | None, cross: bool
    ) -> Tensor:
        _check_heads(q, k, v)
        self._layout.check(q, "q")
        device = q.device.type
        dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else q.dtype
        staged = device != "cpu" or os.environ.get("SEQSYNC_STAGING") == "1"
        if staged:
            q = q.to(dtype)
        if scale == 0:  # which C takes for the default
            q, scale = q * 0, 1
        split = self._context.split
        layer = Layer(q.shape[1], k.shape[1], q.shape[2], mask, cross, staged=staged, split=split)
        again = self._recomputed(layer, k, v) if self._in_backward else None
        exchange = again or self._take(layer)
        layout = exchange.job.layout
        q = self._layout.move(q, layout)
        if not cross:
            k, v = self._layout.move(k, layout), self._layout.move(v, layout)
        if not again:
            _attention.publish(exchange, k, v)
            self._published.append(exchange)
        scale = q.shape[2] ** -0.5 if scale is None else scale
        out = _attention.Attention.apply(q, k, v, exchange, scale, self._claim)
        return layout.move(out.to(dtype), self._layout)

    def _recomputed(self, layer: Layer, k: Tensor, v: Tensor) -> Exchange | None:
        """The exchange that already has these K and V on all ranks, under checkpointing."""
        candidates = [
            exchange
            for exchange in reversed(self._published)
            if exchange.layer == layer
            and all(map(torch.equal, exchange.job.layout.held, self._layout.held))
        ]
        equal = torch.tensor([_attention.holds(e, k, v) for e in candidates], dtype=torch.int64)
        for exchange, everywhere in zip(candidates, self._group.reduce(equal, _c.MIN), strict=True):
            if everywhere:
                self._published.remove(exchange)
                return exchange
        return None

    def _take(self, layer: Layer) -> Exchange:
        """An unused exchange. A session registers its layers once, so a layer that is new in this
        step gets a session of its own, and the context registers it for the next step."""
        self._check_open()
        self._used[layer] += 1
        for job in self._jobs:
            if exchange := job.take(layer):
                return exchange
        self._jobs.append(self._context._extend(self._used, layer))
        self._jobs[-1].begin(self._batch, self._group)
        exchange = self._jobs[-1].take(layer)
        assert exchange
        return exchange

    def _claim(self, exchange: Exchange) -> None:
        """Checks that the backward pass of `exchange` may run."""
        key = exchange.job, exchange.index
        if not self._open or key in self._differentiated:
            raise _ended()
        if not self._in_backward:
            raise from_shard()
        self._differentiated.add(key)
        if exchange in self._published:
            self._published.remove(exchange)

    def _watch(self, x: Tensor) -> Tensor:
        """Notes that a backward pass enters this step through `x`."""
        if x.requires_grad:
            self._awaits_backward = True
            x.register_hook(self._enter_backward)
        return x

    def _enter_backward(self, _: Tensor) -> None:
        if not self._open:
            raise _ended()
        if not self._in_backward:
            self._in_backward = self._context._gradients.queued = True
            self._context._gradients.sharded = False
            after_backward(self._leave_backward)

    def _leave_backward(self) -> None:
        self._in_backward = self._awaits_backward = False
        try:
            self._context._gradients.finish()
            if not self._in_block:
                self._commit()
        except BaseException as error:
            self._abort(error)
            raise

    def _check_open(self) -> None:
        if not self._open:
            raise Error("the step has ended; begin another with Context.step")

    def _commit(self) -> None:
        if self._open:
            self._open = False
            self._context._gradients.attach(None)
            self._context._layers |= self._used
            for job in self._jobs:
                job.commit(self._loss)
            for job in self._jobs[1:]:
                job.session.close()

    def _abort(self, cause: BaseException) -> None:
        self._open = False
        self._context._gradients.attach(None)
        for job in self._jobs:
            job.session.abort(cause)

    def __enter__(self) -> Step:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        self._in_block = False
        if error is not None:
            self._abort(error)
        elif not self._awaits_backward:
            self._commit()


def _ended() -> UnsupportedError:
    return UnsupportedError(
        "backward() reached a forward pass whose step has ended: each forward pass allows one "
        "backward pass, before the model is called again; for a loss over two batches, "
        "concatenate them into one call, and make no_grad calls before it"
    )


def _check_dtype(x: Tensor) -> None:
    if x.dtype not in (torch.float32, torch.bfloat16, torch.float16):
        raise UnsupportedError(
            f"attention and halos compute in float32 and cannot serve {x.dtype}; "
            "use float32, bfloat16 or float16"
        )


def _check_heads(q: Tensor, k: Tensor, v: Tensor) -> None:
    shapes = ", ".join(str(tuple(x.shape)) for x in (q, k, v))
    if any(x.dim() != 3 or 0 in x.shape[1:] for x in (q, k, v)):
        raise Error(f"q, k and v must be [tokens, heads, head_dim], but their shapes are {shapes}")
    if k.shape[:2] != v.shape[:2] or q.shape[2] != k.shape[2] or q.shape[1] % k.shape[1]:
        raise Error(
            "k and v need the same tokens and heads, q a multiple of those heads and the "
            f"head_dim of k, but their shapes are {shapes}"
        )
    if v.shape != k.shape:
        raise UnsupportedError(f"v must have the head_dim of q and k ({shapes}); pad it with zeros")
    for x in (q, k, v):
        _check_dtype(x)
