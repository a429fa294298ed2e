"""The rules for PyTorch's attention operators.

A query needs keys that other ranks have. `scaled_dot_product_attention` takes the first of three
routes that applies:

    sdpa(q, k, v, is_causal=True)  # a known mask: through the plan, see planned_attention.py
    sdpa(q, text_k, text_v)        # planned queries and a short context: sample by sample
    sdpa(q, k, v, attn_mask=bias)  # all else: split by samples, heads (Ulysses) or queries
"""

from __future__ import annotations

import contextlib
import functools
import math
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._core import streams
from seqsync.torch._core.attention.kept_kernels import keeping
from seqsync.torch._core.attention.script import Sdpa
from seqsync.torch._core.gpu.cudnn_plans import KernelChoices
from seqsync.torch._plan.whole import Run
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.attention import masks
from seqsync.torch._sharded.attention.planning import HEADS, TOKEN_AXES, TOKENS, operand_dtype
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Function, Op, rule
from seqsync.torch._sharded.placement import NOBODY
from seqsync.torch._sharded.rules.labels import Labels, choose, run_with_choice, start_split
from seqsync.torch._sharded.rules.planned_attention import (
    again_if_built,
    attend,
    can_plan,
    keys_of,
)
from seqsync.torch._sharded.rules.random import per_rank_stream
from seqsync.torch._sharded.tensor import (
    Sharded,
    SplitTensor,
    filled,
    from_local,
    full_tensor,
    is_split,
    split_of,
    to_local,
)
from seqsync.torch._transport.memory import upload

_Options = dict[str, Any]  # the operator's arguments other than its tensors, by name

_POSITIONAL_ARGUMENTS = "query", "key", "value", "attn_mask", "dropout_p", "is_causal"
_PLANNED_OPTIONS = {"is_causal", "dropout_p", "scale", "enable_gqa"}


@rule("scaled_dot_product_attention", "own")
def attention(op: Op) -> object:
    options = dict(zip(_POSITIONAL_ARGUMENTS, op.args, strict=False)) | op.kwargs
    q = options.pop("query", None)
    k = options.pop("key", None)
    v = options.pop("value", None)
    mask = options.pop("attn_mask", None)
    if not 3 <= q.ndim == k.ndim == v.ndim:
        return NotImplemented
    if mask is not None and type(mask) not in (Tensor, Sharded):
        return NotImplemented
    if not is_split(k):
        q = start_split(op.call, q, range(q.ndim - 1))

    out = _by_plan(op, q, k, v, mask, options)
    if out is not None:
        return out

    pairs = math.prod(q.shape[:-1]) * k.shape[-2]
    op.flops = 2 * pairs * (q.shape[-1] + v.shape[-1])
    k = _fill_hidden_padding(op.call, k, mask)
    v = _fill_hidden_padding(op.call, v, mask)
    uses_positions = options.get("is_causal") or options.get("dropout_p")
    if not uses_positions and is_split(q) and _can_run_by_sample(q, k, v, mask):
        return _by_sample(op, q, k, v, mask, options)
    return _by_labels(op, q, k, v, mask, options)


class SdpaCall(Sdpa):
    """The script's call, with its options but for the mask."""

    def __init__(self, function: Function, options: _Options, has_dense_mask: bool) -> None:
        self._function = function
        self._options = options
        self.has_dense_mask = has_dense_mask

    def on_batch(self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, run: Run) -> Tensor:
        if not self._options.get("enable_gqa"):  # fused kernels do not broadcast one K/V head
            k = k.expand(-1, q.shape[HEADS], -1, -1)
            v = v.expand(-1, q.shape[HEADS], -1, -1)
        out: Tensor = self._function(q, k, v, **self._options | {"is_causal": run.is_causal})
        return out.transpose(HEADS, TOKENS)


def _by_plan(
    op: Op, q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None, options: _Options
) -> Tensor | None:
    """Returns attention through the daemon's plan, or None if that does not apply."""
    if not _PLANNED_OPTIONS.issuperset(options) or not can_plan(q, k, v):
        return None
    heads_broadcast = k.shape[HEADS] in (1, q.shape[HEADS])
    if not heads_broadcast and not options.get("enable_gqa"):
        return None
    if not any(map(_asks_for_plan, (q, k, v))):
        return None
    dropout = options.get("dropout_p") or 0
    script = SdpaCall(op.func, options, has_dense_mask=mask is not None)

    def attempt() -> Tensor | None:
        keys = keys_of(op.call, mask, q.shape[TOKENS], causal=bool(options.get("is_causal")))
        scale = options.get("scale")
        return attend(op.call, q, k, v, keys, script=script, scale=scale, dropout=dropout)

    return again_if_built(mask, attempt)


def _run_local(
    op: Op, options: _Options, q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None = None
) -> Tensor:
    """Runs the operator on this rank's operands. A checkpoint may keep its result."""
    runtime = op.call.runtime
    dropout = options.get("dropout_p") or 0
    function: Function = functools.partial(op.func, attn_mask=mask, **options)
    if runtime.keeps_attention:
        function = keeping(function, has_dropout=bool(dropout))
    choices = op.call.memo("kernel choices", lambda: KernelChoices(runtime.cudnn_plans))
    causal = bool(options.get("is_causal"))
    out, _ = choices.sdpa(function, q, k, v, mask=mask, causal=causal, dropout=dropout)
    return out


def _asks_for_plan(x: Tensor) -> bool:
    """Returns whether `x` is split within its sequences, or follows a plan already."""
    if not is_split(x):
        return False
    return TOKENS in x.axes or x.placement.planned


def _can_run_by_sample(q: SplitTensor, k: Tensor, v: Tensor, mask: Tensor | None) -> bool:
    """Returns whether queries that a plan has placed attend to a shorter context."""
    if q.ndim != 4 or q.axes != TOKEN_AXES:
        return False
    if not q.placement.planned or q.placement.skips_padding:
        return False
    if not len(q) == len(k) == len(v) or k.shape[TOKENS] >= q.shape[TOKENS]:
        return False
    if mask is None:
        return True
    # All queries of a sample must share their row of the mask.
    return mask.ndim == 4 and mask.shape[TOKENS] == 1 and len(mask) in (1, len(q))


def _by_sample(
    op: Op, q: SplitTensor, k: Tensor, v: Tensor, mask: Tensor | None, options: _Options
) -> Tensor:
    """Returns cross-attention for which the queries stay in place, and the context is gathered.

    The shard has the queries of several samples end to end, so each sample gets a call of its own.
    """
    samples = len(q)
    local = to_local(q, q.axes, q.placement)
    k, v = _whole_context(op.call, k, v)
    context = [full_tensor(x).expand(samples, -1, -1, -1) for x in (k, v, mask) if x is not None]
    sample_of_query, _ = q.placement.coordinates
    counts = sample_of_query.bincount(minlength=samples).tolist()

    results = []
    for sample, queries in enumerate(local.split(counts, TOKENS)):
        if counts[sample]:
            sample_context = [x[sample : sample + 1] for x in context]
            results.append(_run_local(op, options, queries, *sample_context))
    if not results:
        results.append(_empty_result(local, *context))
    return from_local(op.call, torch.cat(results, TOKENS), q.axes, q.placement)


def _by_labels(
    op: Op, q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None, options: _Options
) -> object:
    """Runs PyTorch's kernel on a share of the samples, heads or queries, with all their keys."""
    is_causal = bool(options.get("is_causal"))
    batch = range(-q.ndim, -3)
    if _repeats_grouped_heads(op.call, q, k, v, options):
        k = k.repeat_interleave(q.shape[-3] // k.shape[-3], -3)
        v = v.repeat_interleave(q.shape[-3] // v.shape[-3], -3)
    heads = "heads" if q.shape[-3] == k.shape[-3] else None
    leading: Labels = [*batch, heads]
    if mask is not None and _outweighs_context(op.call, mask, k, v):
        # Only an axis that the mask has makes a rank's copy of it smaller.
        sizes = ((1,) * q.ndim + mask.shape)[-q.ndim : -2]
        leading = [label if size > 1 else None for label, size in zip(leading, sizes, strict=True)]
    query_labels: Labels = [*leading, "queries", None]
    key_labels: Labels = [*leading, None, None]
    tensors = [q, k, v]
    labels = [query_labels, key_labels, key_labels]
    if mask is not None:
        if is_causal or not 2 <= mask.ndim <= q.ndim:
            return NotImplemented
        tensors.append(mask)
        labels.append(query_labels[-mask.ndim :])
    choice = choose(op.call, tensors, labels, query_labels, heavy=True)
    if choice is None:
        return NotImplemented
    if set(choice.labels) == {"queries"} and k.shape[-2] < q.shape[-2]:
        tensors[1:3] = _whole_context(op.call, k, v)

    def run(queries: Tensor, *context: Tensor) -> object:
        if queries.numel() == 0:
            return _empty_result(queries, *context)
        if not (is_causal and "queries" in choice.labels):
            return _run_local(op, options, queries, *context)
        # The kernel would take the local queries for the first ones of the sequence.
        _, positions = choice.placement.coordinates
        query_positions = upload(positions, q.device)[:, None]
        is_seen = query_positions >= torch.arange(k.shape[-2], device=q.device)
        keys, values = context
        return _run_local(op, options | {"is_causal": False}, queries, keys, values, is_seen)

    dropout = options.get("dropout_p") or 0
    with (
        streams.as_dropout(q.device, _count_weights(q, k), dropout),
        per_rank_stream(op.call, q.device, "attention dropout")
        if dropout
        else contextlib.nullcontext(),
    ):
        return run_with_choice(op.call, run, tensors, labels, [query_labels], choice)


def _outweighs_context(call: SplitCall, mask: Tensor, k: Tensor, v: Tensor) -> bool:
    """Returns whether a split by queries saves more of the mask than it needs for all of K and V.

    The kernel converts a boolean mask, and autocast a float one, into a bias that each layer keeps.
    Any other mask is kept as it is, so that all layers may share it. If the mask is split, `choose`
    already weighs a gather of it against one of K and V.
    """
    is_converted = mask.dtype == torch.bool or operand_dtype(mask) != mask.dtype
    ranks = call.group.size
    if not is_converted or mask.ndim < 2 or mask.shape[-2] < ranks:
        return False
    return mask.numel() * (ranks - 1) > (k.numel() + v.numel()) * ranks


def _count_weights(q: Tensor, k: Tensor) -> int:
    """Returns the number of attention weights. Samples and heads may be broadcast or grouped."""
    return math.prod(map(max, q.shape[:-2], k.shape[:-2])) * q.shape[-2] * k.shape[-2]


def _repeats_grouped_heads(
    call: SplitCall, q: Tensor, k: Tensor, v: Tensor, options: _Options
) -> bool:
    """On GPUs, a split by heads beats one by queries, which gathers K/V and needs a dense mask."""
    *_, heads, queries, _ = q.shape
    is_grouped = k.shape[-3] == v.shape[-3] < heads and heads % k.shape[-3] == 0
    if not (q.is_cuda and is_grouped and options.get("enable_gqa")):
        return False
    return heads >= call.group.size and k.shape[-2] >= queries


def _whole_context(call: SplitCall, k: Tensor, v: Tensor) -> tuple[Tensor, ...]:
    """Gathers the keys and values of a short context, if possible in one collective."""
    if is_split(k) and is_split(v) and not call.ranks_may_differ and _are_split_alike(k, v):
        split = split_of(k)
        local = torch.cat([to_local(k, *split), to_local(v, *split)], HEADS)
        both: Tensor = full_tensor(from_local(call, local, *split))
        return both.chunk(2, HEADS)
    return full_tensor(k), full_tensor(v)


def _are_split_alike(k: SplitTensor, v: SplitTensor) -> bool:
    if k is v or HEADS in k.axes or k.placement.skips_padding:
        return False
    return k.shape == v.shape and k.dtype == v.dtype and split_of(k) == split_of(v)


def _empty_result(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None = None) -> Tensor:
    """Returns the result of a rank without queries, which fused kernels refuse.

    It depends on all operands, so that this rank joins the collectives of the backward pass.
    """
    zero = sum(x.sum() * 0 for x in (k, v, mask) if x is not None and x.is_floating_point())
    result = q[..., :1].expand(*q.shape[:-1], v.shape[-1]) + zero
    return result.to(operand_dtype(q))


def _fill_hidden_padding(call: SplitCall, x: Tensor, mask: Tensor | None) -> Tensor:
    """Returns keys or values with zeros for skipped padding if `mask` hides it, and else `x`.

    Cross-attention thus does not force an encoder to compute its padding.
    """
    if not is_split(x) or not x.placement.skips_padding:
        return x
    if x.ndim != 4 or not set(x.axes).issubset(TOKEN_AXES):
        return x
    if mask is None or mask.ndim != 4 or is_split(mask):
        return x
    whole = full_tensor(mask)
    is_seen = call.readings.read("mask of cross-attention", [whole], lambda: _seen_keys(whole))
    is_skipped = moves.widen(call, split_of(x), TOKEN_AXES, x.shape).ranks == NOBODY
    if is_seen is None or (is_seen & is_skipped).any():
        return x
    result: Tensor = filled(x)
    return result


def _seen_keys(mask: Tensor) -> Tensor:
    """Returns for each of [samples, keys] whether it has a weight for any query in any head."""
    sees = mask
    if mask.is_floating_point():
        sees = ~masks.excludes(mask)
        # A query whose keys are all lowered by a finite amount weighs them alike.
        sees |= mask.isfinite() & ~sees.any(-1, keepdim=True)
    return sees.any(TOKENS).any(HEADS).cpu()
