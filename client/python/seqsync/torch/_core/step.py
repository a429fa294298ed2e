"""A step of the explicit API: one batch, sharded over the ranks."""

from __future__ import annotations

import dataclasses
import functools
import math
import weakref
from collections import Counter
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.errors import Error, UnsupportedError, warn
from seqsync.torch import _kernels
from seqsync.torch._compat import unrecorded
from seqsync.torch._core.attention import Attention, Site
from seqsync.torch._core.device_attention import DeviceAttention, DeviceSite
from seqsync.torch._core.gradients import from_shard
from seqsync.torch._kernels import varlen
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan.mask import Mask, check_is_mask, frame_size
from seqsync.torch._plan.schedule import Schedule
from seqsync.torch._plan.shapes import Batch, Layer
from seqsync.torch._transport.job import Job
from seqsync.torch._transport.layout import Layout
from seqsync.torch._transport.memory import on_host, upload

if TYPE_CHECKING:
    from seqsync.torch._core.context import Context
    from seqsync.torch._core.internal import Call

_warned: set[str] = set()


class Step:
    """The forward pass over a batch, and its backward passes. `Context.step` creates it.

    The sequences of the batch lie end to end. A *whole* tensor has one row for each token of the
    batch, and a *shard* has one row for each token of this rank, which may be none. All ranks make
    the same calls in the same order. Every method is differentiable.
    """

    def __init__(self, context: Context, batch: Batch) -> None:
        self._context = context
        self._group = context._group
        self._batch = batch
        self._layout = context._plan(batch).layout
        self._used: Counter[Layer] = Counter()  # calls of the forward pass
        self._schedules: dict[Layer, tuple[Layout, Schedule]] = {}
        self._halos: dict[tuple[int, int], tuple[Layout, Tensor]] = {}
        self._loss = math.nan
        self._in_block = True
        self._awaits_backward = self._aborted = False
        self._call: weakref.ref[Call] | None = None  # of a parallelized model

    @property
    def indices(self) -> Tensor:
        """The row in a whole tensor of each token of this rank, on the CPU."""
        return self._layout.mine.clone()

    @property
    def sequence_ids(self) -> Tensor:
        """The number of the sequence of each token of this rank, on the CPU."""
        return torch.searchsorted(self._starts, self._layout.mine, right=True) - 1

    @property
    def positions(self) -> Tensor:
        """The position within its sequence of each token of this rank, on the CPU."""
        return self._layout.mine - self._starts[self.sequence_ids]

    @functools.cached_property
    @unrecorded
    def _starts(self) -> Tensor:
        return torch.tensor([0, *self._batch.lengths], device="cpu").cumsum(0)

    def shard(self, x: Tensor) -> Tensor:
        """Takes this rank's tokens.

        Args:
            x: A whole tensor. It receives the whole gradient.

        Returns:
            The rows `indices` of `x`.

        Raises:
            Error: `x` does not have one row for each token of the batch.
        """
        self._context._gradients.sharded |= torch.is_grad_enabled() and not self._in_backward
        return self._layout.shard(self.replicate(x))

    def replicate(self, x: Tensor) -> Tensor:
        """Marks an input that all ranks use whole. Parameters of the module do not need it.

        Args:
            x: A tensor that is equal on all ranks.

        Returns:
            The values of `x`, which then receives the whole gradient.
        """
        return self._group.replicate(x)

    def gather(self, x: Tensor) -> Tensor:
        """The inverse of `shard`.

        Args:
            x: A shard.

        Returns:
            The whole tensor, on every rank.

        Raises:
            Error: `x` does not have one row for each token of this rank.
        """
        return self._watch(self._layout.gather(x))

    def sum(self, x: Tensor) -> Tensor:
        """Sums over all ranks.

        Args:
            x: This rank's values, in any shape.

        Returns:
            The sum of all elements of all ranks, as a scalar. 16-bit values are summed in float32.

        Raises:
            UnsupportedError: `x` is complex.
        """
        wide = torch.promote_types(x.dtype, torch.float32) if x.is_floating_point() else None
        return self._watch(self._group.sum(x.sum(dtype=wide)))

    def mean(self, x: Tensor) -> Tensor:
        """Averages over all ranks.

        Args:
            x: This rank's values, in any shape.

        Returns:
            `sum(x)` divided by the number of elements on all ranks, or 0 if there are none.

        Raises:
            UnsupportedError: `x` is complex.
        """
        return self.sum(x) / max(1, sum(self._group.lengths(x.reshape(-1))))

    def attention(
        self,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        *,
        mask: Mask | None = None,
        scale: float | None = None,
        dropout: float = 0.0,
        softcap: float | None = None,
        alibi_slopes: Tensor | None = None,
        sinks: Tensor | None = None,
    ) -> Tensor:
        """Self-attention across the ranks.

        Args:
            q: A shard of shape [tokens, heads, head_dim].
            k: A shard like `q`. Its number of heads divides that of `q`.
            v: A shard like `k`. It may have another head_dim.
            mask: Replaces the masks of the batch for this layer, and stays the same from step to
                step.
            scale: Of the logits. The default is 1 / sqrt(head_dim).
            dropout: The probability that a weight is dropped, also in evaluation. The mask follows
                from rank 0's random state and the tokens' global indices, so it is the same on any
                number of ranks and needs no `local_rng`.
            softcap: A scaled logit x becomes softcap * tanh(x / softcap).
            alibi_slopes: [heads]. Adds -slope * abs(query position - key position) to the logits.
            sinks: [heads]. One more logit in each softmax, without a value. Like any whole
                input, it needs `replicate` for its gradient unless it comes from parameters.

        Returns:
            A shard with the heads of `q` and the head_dim of `v`. A query without keys gives zeros.

        Raises:
            Error: A shape or an option is invalid, the ranks call different layers, or the step has
                ended.
            UnsupportedError: The dtype is not float32, bfloat16 or float16, the device is not the
                CPU or CUDA, `alibi_slopes` require a gradient, or the model has a third `mask`.
        """
        self._layout.check(k, "k")
        if mask is not None:
            check_is_mask(mask)
        own = mask if any(mask != other for other in self._batch.masks) else None
        options = self._options(q, k, v, scale, dropout, softcap, alibi_slopes)
        return self._attend(q, k, v, sinks, options, own, cross=False)

    def cross_attention(
        self,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        *,
        scale: float | None = None,
        dropout: float = 0.0,
        softcap: float | None = None,
        sinks: Tensor | None = None,
    ) -> Tensor:
        """Attention over the context tokens of each query's sequence.

        Args:
            q: A shard of shape [tokens, heads, head_dim].
            k: Whole on every rank: [sum(context_lengths), heads, head_dim].
            v: Like `k`. It may have another head_dim.
            scale: See `attention`.
            dropout: See `attention`.
            softcap: See `attention`.
            sinks: See `attention`.

        Returns:
            A shard with the heads of `q` and the head_dim of `v`.

        Raises:
            Error: As in `attention`, or the rows of `k` are not the step's `context_lengths`.
            UnsupportedError: As in `attention`.
        """
        if len(k) != sum(self._batch.context_lengths):
            raise Error(
                f"k has {len(k)} rows, but the context_lengths of the step add up to "
                f"{sum(self._batch.context_lengths)}"
            )
        options = self._options(q, k, v, scale, dropout, softcap, None)
        return self._attend(q, k, v, sinks, options, None, cross=True)

    def convolve(
        self, function: Callable[[Tensor], Tensor], x: Tensor, left: int, right: int
    ) -> Tensor:
        """A convolution along each sequence.

        The halo of rows around each token comes from the ranks that hold them, and is zero beyond
        the ends of a sequence.

        Args:
            function: The convolution without padding: it maps [left + n + right, channels] to n
                rows.
            x: A shard of shape [tokens, channels].
            left: The rows of the halo before each token.
            right: The rows of the halo after each token.

        Returns:
            The shard of the result.

        Raises:
            Error: `x` is no such shard, there is no halo, or `function` gives other rows.
        """
        self._layout.check(x, "x")
        if x.dim() != 2 or min(left, right) < 0 or left + right == 0:
            raise Error(
                "convolve takes x of shape [tokens, channels] and a halo of at least one row, "
                f"not shape {tuple(x.shape)}, left={left} and right={right}"
            )
        self._check_open()
        (layout, own), halo = self._with_halos(left, right), left + right
        padded = self._layout.move(x, layout)
        if len(padded) == 0:  # a convolution refuses an input shorter than its kernel
            padded = F.pad(padded, (0, 0, 0, halo + 1))
        result = function(padded)
        if len(result) != len(padded) - halo:
            raise Error(
                f"the convolution must map {len(padded)} rows to {len(padded) - halo}, but gave "
                f"shape {tuple(result.shape)}; it needs no padding, stride 1 and {halo + 1} taps"
            )
        return result.index_select(0, upload(own, result.device))

    def to_temporal(self, x: Tensor) -> Tensor:
        """Switches a shard to the temporal layout: all frames at some spatial positions.

        Frames are those of `Mask.frames`. A sequence with another mask is one frame.

        Args:
            x: A shard.

        Returns:
            This rank's rows in the temporal layout.

        Raises:
            Error: `x` does not have one row for each token of this rank.
        """
        return self._layout.move(x, self._temporal)

    def to_spatial(self, x: Tensor) -> Tensor:
        """The inverse of `to_temporal`.

        Args:
            x: This rank's rows in the temporal layout.

        Returns:
            The shard.

        Raises:
            Error: `x` has another number of rows.
        """
        return self._temporal.move(x, self._layout)

    def temporal_attention(
        self, q: Tensor, k: Tensor, v: Tensor, *, causal: bool = False, scale: float | None = None
    ) -> Tensor:
        """Attention from frame to frame at each spatial position.

        Args:
            q: [rows, heads, head_dim], in the temporal layout.
            k: Like `q`. Its number of heads divides that of `q`.
            v: Like `k`.
            causal: A frame sees only itself and earlier frames.
            scale: Of the logits. The default is 1 / sqrt(head_dim).

        Returns:
            The output in the temporal layout.

        Raises:
            Error: A shape is invalid, or a sequence does not consist of whole frames.
            UnsupportedError: The dtype is not float32, bfloat16 or float16.
        """
        _check_heads(q, k, v)
        self._temporal.check(q, "q")
        self._temporal.check(k, "k")
        counts = torch.searchsorted(self._temporal.mine, self._starts).diff().tolist()
        results = [q[:0] + (k[:0].sum() + v[:0].sum())]  # keeps a rank without rows in the graph
        for i, parts in enumerate(zip(*(x.split(counts) for x in (q, k, v)), strict=True)):
            if counts[i] > 0:
                a, b, c = (x.unflatten(0, (self._frames(i), -1)).permute(1, 2, 0, 3) for x in parts)
                if k.shape[1] < q.shape[1]:  # PyTorch 2.4 has no enable_gqa
                    b, c = (x.repeat_interleave(q.shape[1] // k.shape[1], 1) for x in (b, c))
                out = F.scaled_dot_product_attention(a, b, c, is_causal=causal, scale=scale)
                results.append(out.permute(2, 0, 1, 3).flatten(0, 1))
        return torch.cat(results)

    @unrecorded
    def _with_halos(self, left: int, right: int) -> tuple[Layout, Tensor]:
        if (left, right) not in self._halos:
            self._halos[left, right] = self._layout.with_halos(self._starts, left, right)
        return self._halos[left, right]

    def _frames(self, sequence: int) -> int:
        length, mask = self._batch.lengths[sequence], self._batch.masks[sequence]
        size = frame_size(mask) or length
        if length % size:
            raise Error(f"sequence {sequence} has {length} tokens, not whole frames of {size}")
        return length // size

    @functools.cached_property
    @unrecorded
    def _temporal(self) -> Layout:
        self._check_open()
        return Layout.of_ranks(self._group, self._resume().temporal_indices(), self._layout.total)

    def _options(
        self,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        scale: float | None,
        dropout: float,
        softcap: float | None,
        slopes: Tensor | None,
    ) -> Options:
        _check_heads(q, k, v)
        self._check_open()
        if not 0 <= dropout <= 1:
            raise Error(f"dropout is {dropout}; it must be 0 to 1")
        if softcap is not None and not 1e-10 <= softcap <= 1e10:
            raise Error(f"softcap is {softcap}; it must be 1e-10 to 1e10, or None")
        if slopes is not None:
            _check_per_head("alibi_slopes", slopes, q)
            if slopes.requires_grad and torch.is_grad_enabled():
                raise UnsupportedError("alibi_slopes get no gradient; detach them")
            slopes = on_host(slopes, torch.float32).clone()
        # A checkpoint restores the random state, so its recomputation draws the same seed.
        seed = int(torch.randint(1 << 62, (), device="cpu")) if dropout else 0
        seed = self._group.numbers(seed)[0][0] if dropout else 0
        scale = q.shape[2] ** -0.5 if scale is None else scale
        return Options(scale, dropout, seed, softcap or 0, slopes)

    def _attend(
        self,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        sinks: Tensor | None,
        options: Options,
        mask: Mask | None,
        cross: bool,
    ) -> Tensor:
        self._layout.check(q, "q")
        if sinks is not None:
            _check_per_head("sinks", sinks, q)
        device, result = q.device.type, q.dtype
        dtype = functools.reduce(torch.promote_types, (q.dtype, k.dtype, v.dtype))
        if torch.is_autocast_enabled(device):
            dtype = result = torch.get_autocast_dtype(device)
        if dtype == torch.bfloat16 and q.is_cuda and not varlen.has_bfloat16(q.device):
            dtype = torch.float32
        if options.scale <= 0:  # C takes 0 for the default, and PyTorch's kernels give NaN below it
            q = -q if options.scale else q * 0
            options = dataclasses.replace(options, scale=-options.scale or 1)
        on_device, split = self._stays_on(q.device, options), self._context.split
        is_plain = dtype == torch.bfloat16 and options.is_plain and split in ("auto", "keys")
        job = self._context._job
        torch_is_faster = is_plain and q.is_cpu and job.hardware(self._group).torch_bfloat16
        kernel = _kernels.choose(q.device, self._group.transport, torch_is_faster)
        split = split if on_device or split in kernel.SPLITS else "keys"
        shape = q.shape[1], k.shape[1], q.shape[2], v.shape[2]
        layer = Layer(*shape, dtype, mask, cross, split, kernel.STREAMS, on_device)
        if not self._in_backward:
            self._used[layer] += 1
            self._context._note(layer, self._used[layer])
        q, k, v = (x.to(dtype) for x in (q, k, v))
        if not on_device:
            site = Site(self, layer, self._used[layer] - 1, kernel, options)
            out: Tensor = Attention.apply(q, k, v, sinks, site)
            return out.to(result)
        if layer not in self._schedules:  # the backward pass needs no step of the daemon
            job, pads = self._resume(layer), varlen.pads(q.device, dtype, layer.width)
            self._schedules[layer] = job.layout, job.schedule(layer, self._context.speeds, pads)
        planned, schedule = self._schedules[layer]
        keys = (x if cross else self._layout.move(x, planned) for x in (k, v))
        inputs = self._layout.move(q, planned), *keys, sinks
        out = DeviceAttention.apply(*inputs, DeviceSite(self, schedule, options.scale))
        return planned.move(out, self._layout).to(result)

    def _stays_on(self, device: torch.device, options: Options) -> bool:
        """Whether attention takes the device transport. Says once why it cannot."""
        if self._context._min_ranks:
            reason = "an elastic job" if self._context._wants(device) else None
        elif not self._group.transport.serves(device):
            return False
        elif not (reason := varlen.why_not(options, device)):
            return True
        if reason and reason not in _warned:
            _warned.add(reason)
            warn(
                f"with {reason}, attention stages K/V through the daemon's host memory, which on "
                "GPUs is far slower than the device transport"
            )
        return False

    def _resume(self, layer: Layer | None = None) -> Job:
        """The job, with this step's batch planned and `layer` registered. Collective."""
        job = self._context._job
        if job.batch != self._batch or (layer and layer not in job.layers):
            job = self._context._plan(self._batch, layer)
        return job

    @property
    def _in_backward(self) -> bool:
        backward = self._context._backward
        return backward is not None and self in backward.steps

    def _check_backward(self) -> None:
        if not self._in_backward:
            raise from_shard()

    def _watch(self, x: Tensor) -> Tensor:
        """Notes that a backward pass enters this step through `x`."""
        if x.requires_grad:
            self._awaits_backward = True
            x.register_hook(self._enter_backward)
        return x

    def _enter_backward(self, _: Tensor | None = None) -> None:
        if self._aborted or self._context._job.session.closed:
            raise Error("backward() reached a step that has failed, or whose context was closed")
        self._context._enter_backward(self)

    def _check_open(self) -> None:
        if self._aborted or not (self._in_block or self._awaits_backward or self._in_backward):
            raise Error("the step has ended; begin another with Context.step")

    def __enter__(self) -> Step:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        self._in_block = False
        if error is not None:
            self._aborted = True
            self._context._abort(error)
            return
        if not self._awaits_backward:
            self._context._commit()
        self._context._check_repeatable()


def _check_per_head(name: str, x: Tensor, q: Tensor) -> None:
    if x.shape != q.shape[1:2]:
        raise Error(f"{name} has shape {tuple(x.shape)}; it must be ({q.shape[1]},), one per head")


def _check_dtype(x: Tensor) -> None:
    if x.dtype not in (torch.float32, torch.bfloat16, torch.float16):
        raise UnsupportedError(
            f"attention accumulates in float32 and cannot serve {x.dtype}; "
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
    for x in (q, k, v):
        _check_dtype(x)
