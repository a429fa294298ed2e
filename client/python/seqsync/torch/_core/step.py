"""A step of the explicit API: one batch, sharded over the ranks."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import TracebackType

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.errors import Error
from seqsync.torch._core.attention.routing import (
    Prepared,
    check_heads,
    checked_options,
    prepare_self_attention,
)
from seqsync.torch._core.step_state import StepState
from seqsync.torch._internals.compat import unrecorded
from seqsync.torch._plan.mask import Mask, frame_size
from seqsync.torch._transport.layout import Layout
from seqsync.torch._transport.memory import upload


class Step:
    """The forward pass over a batch, and its backward passes. `Context.step` creates it.

    The sequences of the batch lie end to end. A *whole* tensor has one row for each token of the
    batch, and a *shard* has one row for each token of this rank, which may be none. All ranks make
    the same calls in the same order. Every method is differentiable.
    """

    def __init__(self, state: StepState) -> None:
        # For the rest of the package. It is no part of the public API.
        self.state = state
        self._group = self.state.group
        self._layout = self.state.layout
        self._halos: dict[tuple[int, int], tuple[Layout, Tensor]] = {}

    @property
    def indices(self) -> Tensor:
        """The row in a whole tensor of each token of this rank, on the CPU."""
        return self._layout.local_indices.clone()

    @property
    def sequence_ids(self) -> Tensor:
        """The number of the sequence of each token of this rank, on the CPU."""
        return torch.searchsorted(self._starts, self._layout.local_indices, right=True) - 1

    @property
    def positions(self) -> Tensor:
        """The position within its sequence of each token of this rank, on the CPU."""
        return self._layout.local_indices - self._starts[self.sequence_ids]

    @functools.cached_property
    @unrecorded
    def _starts(self) -> Tensor:
        """The first row of each sequence in a whole tensor, and then the number of rows."""
        return torch.tensor([0, *self.state.batch.lengths], device="cpu").cumsum(0)

    def shard(self, x: Tensor) -> Tensor:
        """Takes this rank's tokens.

        Args:
            x: A whole tensor. It receives the whole gradient.

        Returns:
            The rows `indices` of `x`.

        Raises:
            Error: `x` does not have one row for each token of the batch.
        """
        if torch.is_grad_enabled() and not self.state.in_backward:
            self.state.backward.gradients.sharded = True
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
        return self.state.watch(self._layout.gather(x))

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
        return self.state.watch(self._group.sum(x.sum(dtype=wide)))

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
            mask: Replaces the masks of the batch for this layer. It must be the same in every step.
            scale: The factor of the attention logits. The default is 1 / sqrt(head_dim).
            dropout: The probability that a weight is dropped, also in evaluation. The mask follows
                from rank 0's random state and the tokens' global indices, so it is the same on any
                number of ranks and needs no `local_rng`.
            softcap: A scaled logit x becomes softcap * tanh(x / softcap).
            alibi_slopes: A tensor of shape [heads]. Adds -slope * abs(query position - key
                position) to the logits.
            sinks: A tensor of shape [heads] with one more logit for each softmax, which has no
                value. If it needs a gradient and does not come from parameters, pass it through
                `replicate`.

        Returns:
            A shard with the heads of `q` and the head_dim of `v`. A query without keys gives zeros.

        Raises:
            Error: A shape or an option is invalid, the ranks call different layers, or the step has
                ended.
            UnsupportedError: The dtype is not float32, bfloat16 or float16, the device is not the
                CPU or CUDA, `alibi_slopes` require a gradient, or the model has a third `mask`.
        """
        prepared = prepare_self_attention(
            self.state,
            q,
            k,
            v,
            mask=mask,
            scale=scale,
            dropout=dropout,
            softcap=softcap,
            alibi_slopes=alibi_slopes,
        )
        return prepared(q, k, v, sinks)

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
        if len(k) != sum(self.state.batch.context_lengths):
            raise Error(
                f"k has {len(k)} rows, but the context_lengths of the step add up to "
                f"{sum(self.state.batch.context_lengths)}"
            )
        options = checked_options(self.state, q, k, v, scale, dropout, softcap, None)
        return Prepared(self.state, (q, k, v), options, mask=None, cross=True)(q, k, v, sinks)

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
            left: The number of rows that a token needs before it.
            right: The number of rows that a token needs after it.

        Returns:
            The shard of the result.

        Raises:
            Error: `x` is not a shard of that shape, there is no halo, or `function` returns the
                wrong number of rows.
        """
        self._layout.check(x, "x")
        if x.dim() != 2 or min(left, right) < 0 or left + right == 0:
            raise Error(
                "convolve takes x of shape [tokens, channels] and a halo of at least one row, "
                f"not shape {tuple(x.shape)}, left={left} and right={right}"
            )
        self.state.check_open()
        layout, local_rows = self._with_halos(left, right)
        halo = left + right
        padded = self._layout.move(x, layout)
        if len(padded) == 0:  # a convolution refuses an input shorter than its kernel
            padded = F.pad(padded, (0, 0, 0, halo + 1))
        result = function(padded)
        if len(result) != len(padded) - halo:
            raise Error(
                f"the convolution must map {len(padded)} rows to {len(padded) - halo}, but gave "
                f"shape {tuple(result.shape)}; it needs no padding, stride 1 and {halo + 1} taps"
            )
        return result.index_select(0, upload(local_rows, result.device))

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
            causal: If True, a frame sees only itself and earlier frames.
            scale: The factor of the attention logits. The default is 1 / sqrt(head_dim).

        Returns:
            The output in the temporal layout.

        Raises:
            Error: A shape is invalid, or a sequence does not consist of whole frames.
            UnsupportedError: The dtype is not float32, bfloat16 or float16.
        """
        check_heads(q, k, v)
        self._temporal.check(q, "q")
        self._temporal.check(k, "k")
        counts = torch.searchsorted(self._temporal.local_indices, self._starts).diff().tolist()
        results = [q[:0] + (k[:0].sum() + v[:0].sum())]  # keeps a rank without rows in the graph
        sequences = zip(q.split(counts), k.split(counts), v.split(counts), strict=True)
        for sequence, qkv in enumerate(sequences):
            if counts[sequence] > 0:
                frames = self._frames(sequence)
                results.append(_attend_across_frames(self.state, *qkv, frames, causal, scale))
        return torch.cat(results)

    @unrecorded
    def _with_halos(self, left: int, right: int) -> tuple[Layout, Tensor]:
        """Returns the layout with halos, and this rank's rows in a convolution over it."""
        if (left, right) not in self._halos:
            self._halos[left, right] = self._layout.with_halos(self._starts, left, right)
        return self._halos[left, right]

    def _frames(self, sequence: int) -> int:
        """Returns the number of frames of a sequence."""
        length = self.state.batch.lengths[sequence]
        size = frame_size(self.state.batch.masks[sequence]) or length
        if length % size:
            raise Error(f"sequence {sequence} has {length} tokens, not whole frames of {size}")
        return length // size

    @functools.cached_property
    @unrecorded
    def _temporal(self) -> Layout:
        """The temporal layout. Its first use is collective."""
        self.state.check_open()
        first, count = self.state.resume().temporal_ranges()
        return Layout.of_ranks(self._group, first, count, self._layout.total)

    def __enter__(self) -> Step:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        self.state.leave_block(error)


def _attend_across_frames(
    step: StepState, q: Tensor, k: Tensor, v: Tensor, frames: int, causal: bool, scale: float | None
) -> Tensor:
    """Returns the temporal attention of one sequence, with its spatial positions as the batch."""
    # From [frames * positions, heads, head_dim] to [positions, heads, frames, head_dim].
    q, k, v = (x.unflatten(0, (frames, -1)).permute(1, 2, 0, 3) for x in (q, k, v))
    repeats = q.shape[1] // k.shape[1]
    if repeats > 1:  # PyTorch 2.4 has no enable_gqa
        k = k.repeat_interleave(repeats, 1)
        v = v.repeat_interleave(repeats, 1)
    function = functools.partial(F.scaled_dot_product_attention, is_causal=causal, scale=scale)
    out, _ = step.kernel_choices.sdpa(function, q, k, v, causal=causal)
    return out.permute(2, 0, 1, 3).flatten(0, 1)
