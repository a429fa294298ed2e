"""Runs the script's own attention function, where a head group has whole sequences.

That is plain Ulysses, and for a head group of one rank no exchange at all:

    q, k, v = ToHeads.apply(q, k, v, site)    # all tokens of the head group, this rank's heads
    out = script(q, k, v, sinks, sequences)    # under autograd, with any kernel and option
    out = ToTokens.apply(out, site)           # this rank's tokens, all heads
"""

from __future__ import annotations

import abc
from collections.abc import Callable, Hashable
from typing import Any, TypeVar

import torch
from torch import Tensor

from seqsync.torch._core.attention.device import DeviceSite, padded
from seqsync.torch._core.attention.kept_kernels import keeping
from seqsync.torch._core.averaging.gradients import Adjoint
from seqsync.torch._internals.compat import sdpa_backend, unrecorded
from seqsync.torch._kernels import fused, names
from seqsync.torch._kernels.options import Options
from seqsync.torch._kernels.varlen import Problem
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._plan.whole import Run, WholeSequences
from seqsync.torch._transport.memory import upload
from seqsync.torch._transport.ranges import ranged

T = TypeVar("T")

# A function that stores its attention weights runs only while a rank has at most so many in a
# layer. Beyond that, its memory would undo the split.
STORED_WEIGHTS_MAX = 1 << 24


class ScriptAttention(abc.ABC):
    """The attention function that the script has called, with its options."""

    has_dense_mask = False  # so that it computes all pairs of a query and a key
    excess_work = 1.0  # those pairs, over the ones that are visible
    is_flash = False  # whether it ends in the library FlashAttention
    is_callable = True  # False if the operands are no longer those that the script has passed

    @abc.abstractmethod
    def kernel(self, problem: Problem) -> str:
        """Returns the name of the kernel that it runs."""

    @abc.abstractmethod
    def serves(self, problem: Problem, sequences: WholeSequences, heads: int) -> bool:
        """Returns whether it can compute `sequences`, with at most so many `heads` on a rank."""

    @abc.abstractmethod
    def __call__(
        self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, sequences: WholeSequences
    ) -> Tensor:
        """Takes and returns [tokens, heads, head_dim], with some of the script's heads."""

    def run(
        self,
        site: DeviceSite,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        sinks: Tensor | None,
        sequences: WholeSequences,
    ) -> tuple[Tensor, str | None]:
        """Calls it. The second result names the kernel, if that is another than `kernel` says."""
        return self(q, k, v, sinks, sequences), None

    def for_merging(self, options: Options) -> Options:
        """Adds the script's FlashAttention, if it uses one."""
        return options


class DenseAttention(ScriptAttention):
    """A function that takes a batch of sequences of one length, as SDPA does."""

    @abc.abstractmethod
    def on_batch(self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, run: Run) -> Tensor:
        """Takes [samples, heads, tokens, head_dim]. Returns [samples, tokens, heads, head_dim]."""

    def __call__(
        self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, sequences: WholeSequences
    ) -> Tensor:
        runs = sequences.runs
        if len(runs) == 1:
            return self._on_run(q, k, v, sinks, runs[0])
        sizes = [run.samples * run.length for run in runs]
        parts = zip(*(torch.split(x, sizes) for x in (q, k, v)), runs, strict=True)
        return torch.cat([self._on_run(q, k, v, sinks, run) for q, k, v, run in parts])

    def _on_run(self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, run: Run) -> Tensor:
        q, k, v = (_as_batch(x, run) for x in (q, k, v))
        return self.on_batch(q, k, v, sinks, run).flatten(0, 1)


def _as_batch(rows: Tensor, run: Run) -> Tensor:
    return rows.view(run.samples, run.length, *rows.shape[1:]).transpose(1, 2)


class Sdpa(DenseAttention):
    """A function that ends in `scaled_dot_product_attention`."""

    def kernel(self, problem: Problem) -> str:
        layer = problem.layer
        q = problem.example_rows(layer.heads, layer.dim)
        k = problem.example_rows(layer.kv_heads, layer.dim)
        v = problem.example_rows(layer.kv_heads, layer.value_dim)
        return fused.sdpa_choice(q, k, v, problem.options.dropout, causal=False)

    def serves(self, problem: Problem, sequences: WholeSequences, heads: int) -> bool:
        if sequences.has_window:  # it would need a dense mask
            return False
        if self.kernel(problem) == names.PRODUCTS and not can_store_weights(sequences, heads):
            return False
        # One variable-length call beats one for each length, for which cuDNN would build a graph.
        runs = sequences.runs
        if len(runs) > 1 and problem.expected_kernel() not in (names.PRODUCTS, names.FUSED):
            return False
        return all(_has_kernel(problem, run) for run in {*runs})

    def run(
        self,
        site: DeviceSite,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        sinks: Tensor | None,
        sequences: WholeSequences,
    ) -> tuple[Tensor, str | None]:
        if not q.is_cuda or len(sequences.runs) > 1:
            return super().run(site, q, k, v, sinks, sequences)
        (run,) = sequences.runs

        def function(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
            return self.on_batch(q, k, v, sinks, run).transpose(1, 2)

        q, k, v = (_as_batch(x, run) for x in (q, k, v))
        out, kernel = site.step.kernel_choices.sdpa(
            function, q, k, v, causal=run.is_causal, dropout=site.options.dropout, layer=site.layer
        )
        return out.transpose(1, 2).flatten(0, 1), kernel


def _has_kernel(problem: Problem, run: Run) -> bool:
    """A kernel that the script has named may take the whole batch, but not this part of it.

    For example, cuDNN takes a pack with a mask, but not its documents of one token as a batch.
    """
    if problem.device.type != "cuda" or torch.backends.cuda.math_sdp_enabled():
        return True
    layer = problem.layer

    def example(heads: int, width: int) -> Tensor:
        rows = problem.example_rows(heads, width)[: run.length]
        return rows.transpose(0, 1).expand(run.samples, -1, -1, -1)

    q = example(layer.heads, layer.dim)
    k = example(layer.kv_heads, layer.dim)
    v = example(layer.kv_heads, layer.value_dim)
    return sdpa_backend(q, k, v, problem.options.dropout, run.is_causal) != "MATH"


def can_store_weights(sequences: WholeSequences, heads: int) -> bool:
    return heads * sequences.scores <= STORED_WEIGHTS_MAX


@unrecorded
@torch.inference_mode(False)
def mask_for(sequences: WholeSequences, key: Hashable, build: Callable[[], T]) -> T:
    """Builds a form of the mask once for all layers, unseen by checkpoints."""
    if key not in sequences.masks:
        sequences.masks[key] = build()
    mask: T = sequences.masks[key]
    return mask


def cumulative_lengths(sequences: WholeSequences, device: torch.device) -> Tensor:
    """Returns the `cu_seqlens` of FlashAttention."""
    return upload(mask_for(sequences, "starts", sequences.starts), device)


def key_ranges(sequences: WholeSequences, device: torch.device) -> Tensor:
    """Returns the first and the last key of each query, as [2, tokens]."""
    return upload(sequences.key_ranges(), device)


class ScriptSite:
    """The attention calls of one kind, in the script's function."""

    def __init__(self, exchange: DeviceSite) -> None:
        assert exchange.schedule.whole
        self._exchange = exchange
        self._sequences = exchange.schedule.whole
        self._moves = exchange.step.layout.route(exchange.planned) is not None

    def run(
        self, script: ScriptAttention, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None
    ) -> tuple[Tensor, str | None]:
        """The results are those of `ScriptAttention.run`."""
        site = self._exchange
        if self._moves:
            q, k, v = (site.step.layout.move(x, site.planned) for x in (q, k, v))
        q, k, v = ToHeads.apply(site, q, k, v)
        if sinks is not None:
            sinks = site.local_sinks(sinks)
        function = script.run  # a selective checkpoint sees its kernels itself
        if site.step.keeps_attention:
            function = keeping(function, bool(site.options.dropout))
        if q.shape[1]:
            out, kernel = function(site, q, k, v, sinks, self._sequences)
        else:
            out, kernel = _without_heads(q, sinks, site.layer), None
        out = ToTokens.apply(site, out)
        if self._moves:
            out = site.planned.move(out, site.step.layout)
        return out, kernel


def _without_heads(q: Tensor, sinks: Tensor | None, layer: Layer) -> Tensor:
    """Returns an empty result that leads this rank into the same backward pass as the others."""
    out = q[:, :, :1].expand(-1, -1, layer.value_dim)
    return out if sinks is None else out + sinks[:, None]


class ToHeads(torch.autograd.Function):
    @staticmethod
    @unrecorded
    @ranged("attention")
    def forward(ctx: Any, site: DeviceSite, q: Tensor, k: Tensor, v: Tensor) -> tuple[Tensor, ...]:
        ctx.site = site
        if not site.splits_heads:
            return q, k, v
        qkv = site.qkv_to_heads(q, k, v)
        return site.unpadded(qkv.split_with_sizes(site.exchanges.qkv.local_heads, 1))

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        return None, *_adjoint(_gradients_to_tokens, ctx.site, grads)


@ranged("attention")
def _gradients_to_tokens(site: DeviceSite, *grads: Tensor) -> tuple[Tensor, ...]:
    if not site.splits_heads:
        site.transport.advance_buckets()
        return grads
    width = site.layer.kernel_width
    return site.gradients_to_tokens([padded(x, width) for x in grads])


class ToTokens(torch.autograd.Function):
    @staticmethod
    @unrecorded
    @ranged("attention")
    def forward(ctx: Any, site: DeviceSite, out: Tensor) -> Tensor:
        ctx.site = site
        # A checkpoint recomputes when its first tensor is read, and stops after its last. This one
        # makes that the same on all ranks, whatever the script's function saves on each.
        ctx.save_for_backward(out.new_empty(0))
        out = out.to(site.layer.dtype)
        if site.splits_heads:
            # Autograd forbids a write to a view from here, but nothing else shares this memory.
            return site.out_to_tokens(out).contiguous().detach()
        # The model may overwrite the result, which the script's kernel has saved.
        return out.clone(memory_format=torch.contiguous_format)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        ctx.site.step.check_in_backward()
        _ = ctx.saved_tensors  # starts a checkpoint's recomputation here on every rank
        return None, *_adjoint(_gradient_to_heads, ctx.site, grads)


@ranged("attention")
def _gradient_to_heads(site: DeviceSite, grad: Tensor) -> tuple[Tensor, ...]:
    return (site.gradient_to_heads(grad) if site.splits_heads else grad.contiguous(),)


def _adjoint(
    exchange: Callable[..., tuple[Tensor, ...]], site: DeviceSite, grads: tuple[Tensor, ...]
) -> tuple[Tensor, ...]:
    if not torch.is_grad_enabled():
        return exchange(site, *grads)
    anchor = grads[0].new_empty(0).requires_grad_()  # joins the graph even if no gradient has one
    results: tuple[Tensor, ...] = Adjoint.apply(anchor, exchange, site, *grads)
    return results
