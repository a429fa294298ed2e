"""Self-attention through the daemon's plan, so that no rank gathers the whole batch.

A model has tensors of [samples, heads, tokens, head_dim] and a dense mask. The planner takes
sequences, each with a `Mask`, and decides which rank computes each of their tokens. This file
translates between the two:

    keys = keys_of(call, mask, tokens, causal=False)  # which keys does each query see?
    out = attend(call, q, k, v, keys)                 # None if no plan gives the exact result

`attend` flattens the shards to rows of [heads, head_dim], one for each token. It moves the rows to
the ranks that the plan names, attends there, and moves the result to its placement. The first layer
of a call prepares all that, and later ones with the same mask, placements and options only launch.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._core import streams
from seqsync.torch._core.attention.routing import Prepared, prepare_self_attention, torch_state
from seqsync.torch._core.attention.script import ScriptAttention
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.attention import masks, scores
from seqsync.torch._sharded.attention.masks import Keys, MaskInfo
from seqsync.torch._sharded.attention.planning import (
    HEAD_DIM,
    HEADS,
    SAMPLES,
    TOKEN_AXES,
    TOKENS,
    PlannedAttention,
    plan_attention,
)
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall, running
from seqsync.torch._sharded.placement import Placement, Split
from seqsync.torch._sharded.tensor import (
    Sharded,
    SplitTensor,
    current,
    from_local,
    full_tensor,
    is_split,
    to_local,
)
from seqsync.torch._transport.memory import upload

_DTYPES = torch.float32, torch.bfloat16, torch.float16
_JOINED_BYTES_MAX = 256 << 20  # of a shard of Q
_HEAD_DIM_MAX = 1024
_LOWERED_MAX = 1e8  # its root fits float16, and kernels still round such a product safely


def keys_of(call: SplitCall, mask: Tensor | None, tokens: int, causal: bool) -> Keys | None:
    """Returns the keys that each query sees, or None if `Keys` cannot describe the mask."""
    if mask is None:
        return call.memo(("keys", tokens, causal), lambda: Keys.plain(tokens, causal))
    if causal or is_split(mask) or not isinstance(mask, Tensor):  # such as a BlockMask
        return None
    mask_info = getattr(mask, "mask_info", None)
    if not isinstance(mask_info, MaskInfo):
        return masks.keys_of_tensor(full_tensor(mask), tokens)

    # The mask has not been built, and need not be as long as its description holds.
    was_converted = mask_info.is_bool != (mask.dtype == torch.bool)
    if was_converted or mask.shape[-1] != tokens:
        return None
    return mask_info.keys()


def again_if_built(mask: object, attempt: Callable[[], Tensor | None]) -> Tensor | None:
    """Returns the result of `attempt`. If that declines a deferred `mask`, it gets the built one.

    The other routes would build the mask too, and a checkpoint's recomputation would then plan by
    its values. Those can differ from its description, but both passes must take the same route.
    """
    out = attempt()
    if out is None and type(mask) is Sharded and mask.mask_info and running.call:
        current(mask)
        return attempt()
    return out


def can_plan(q: Tensor, k: Tensor, v: Tensor) -> bool:
    """Returns whether `Step.attention` supports these shapes, types and this device."""
    for x in (q, k, v):
        if x.ndim != 4 or 0 in x.shape or x.dtype not in _DTYPES:
            return False
    samples, heads, tokens, head_dim = q.shape
    kv_heads = k.shape[HEADS]
    value_dim = v.shape[HEAD_DIM]
    return (
        k.shape == (samples, kv_heads, tokens, head_dim)
        and v.shape == (samples, kv_heads, tokens, value_dim)
        and heads % kv_heads == 0
        and max(head_dim, value_dim) <= _HEAD_DIM_MAX
        and q.device.type in ("cpu", "cuda")
    )


def attend(
    call: SplitCall,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    keys: Keys | None,
    *,
    script: ScriptAttention | None = None,
    tokens_first: bool = False,
    **options: Any,
) -> Tensor | None:
    """Returns self-attention on [samples, heads, tokens, head_dim], or None if no plan applies.

    With `tokens_first`, the result is [samples, tokens, heads, head_dim]. `options` are those of
    `Step.attention`. `script` is the function that the model has called with them.
    """
    if keys is None or not running.call:
        return None
    sinks = options.pop("sinks", None)
    key = None
    if options.get("alibi_slopes") is None:  # each layer may have its own
        function = script and (type(script), script.has_dense_mask)
        operands = _describe(q), _describe(k), _describe(v)
        key = keys, operands, function, *options.items(), torch_state(q.device)
    layer = call.attention.get(key)
    if layer is None and not _may_plan(q, k, v):
        return None

    queries = _split_by_tokens(call, q)
    if layer is None:
        route = _route(call, keys, queries, not _depends_on_positions(call, q, script, options))
        if route is None:
            return None
        layer = _Layer(route, keys, queries, v, options)
        if key:
            call.attention[key] = layer
    samples, heads, tokens, _ = q.shape
    with streams.as_dropout(q.device, samples * heads * tokens**2, options.get("dropout") or 0):
        rows = layer.run(call, queries, k, v, sinks, script)
    if rows is None:
        return None
    return _from_rows(call, rows, layer.route.result_split, (samples, tokens), tokens_first)


def _describe(x: Tensor) -> Hashable:
    return (x.shape, x.dtype, x.axes, x.placement) if is_split(x) else (x.shape, x.dtype)


def _may_plan(q: Tensor, k: Tensor, v: Tensor) -> bool:
    """In cross-attention, each side may have its own padding."""
    return can_plan(q, k, v) and len({_placement_if_skipping(x) for x in (q, k, v)}) == 1


def _route(call: SplitCall, keys: Keys, q: SplitTensor, any_order: bool) -> PlannedAttention | None:
    samples, _, tokens, _ = q.shape
    if not _is_worth_planning(q) or keys.samples not in (1, samples):
        return None
    memo_key = "route", keys, q.axes, q.placement, samples, tokens, any_order
    return call.memo(memo_key, lambda: plan_attention(call, keys, q, any_order))


def _depends_on_positions(
    call: SplitCall, q: Tensor, script: ScriptAttention | None, options: dict[str, Any]
) -> bool:
    """ALiBi does, and so does a dropout mask unless a GPU's kernel draws it."""
    if options.get("alibi_slopes") is not None:
        return True
    if not options.get("dropout"):
        return False
    return not (script and q.is_cuda and call.group.transport.serves(q.device))


def _placement_if_skipping(x: Tensor) -> Placement | None:
    if is_split(x) and x.placement.skips_padding:
        return x.placement
    return None


def _split_by_tokens(call: SplitCall, q: Tensor) -> SplitTensor:
    """Returns `q` split so that one rank has all heads and channels of a token."""
    if is_split(q) and set(q.axes).issubset(TOKEN_AXES):
        return q
    split = Split((TOKENS,), call.blocks(q.shape[TOKENS]))
    moved = from_local(call, to_local(q, *split), *split)
    assert is_split(moved)
    return moved


def _is_worth_planning(q: SplitTensor) -> bool:
    """Many short sequences, as in temporal attention, are better dealt to the ranks whole."""
    if q.placement.planned:
        return True
    samples, _, tokens, _ = q.shape
    is_long = tokens > samples and tokens >= MIN_TOKENS
    return is_long and TOKENS in q.axes and q.placement.balanced


# Running the plan


class _Layer:
    """What the layers of a call share that have one mask, placement and set of options."""

    def __init__(
        self, route: PlannedAttention, keys: Keys, q: Tensor, v: Tensor, options: dict[str, Any]
    ) -> None:
        samples, heads, tokens, head_dim = q.shape
        self.route = route
        self._keys = keys
        self._options = options
        self._flops = 2 * heads * route.pairs * (head_dim + v.shape[HEAD_DIM])
        self._dense_pairs = samples * tokens**2
        self._is_exact = math.isinf(keys.margin) and route.padded is None
        self._to_plan = route.source.route(route.layout)
        self._from_plan = route.layout.route(route.target)
        self._prepared: Prepared | None = None

    def run(
        self,
        call: SplitCall,
        q: SplitTensor,
        k: Tensor,
        v: Tensor,
        sinks: Tensor | None,
        script: ScriptAttention | None,
    ) -> Tensor | None:
        """Moves the shards to the plan's ranks, attends there, and returns the local rows.

        Returns None if a hidden key could have a weight.
        """
        route = self.route
        rows: Sequence[Tensor] = [
            to_local(x, q.axes, q.placement).transpose(HEADS, TOKENS).flatten(0, 1)
            for x in (q, k, v)
        ]
        if self._to_plan:
            rows = _move_to_plan(route, rows)
        if script:
            script.is_callable = route.padded is None
            if script.has_dense_mask:
                script.excess_work = self._dense_pairs / max(route.pairs, 1)
        if self._is_exact:
            out: Tensor | None = self._attend(rows, sinks, script)
        else:
            out = self._attend_within_margin(call, rows, sinks, script)
        if out is None:
            return None
        call.watch(out)
        if self._from_plan:
            out = route.layout.move(out, route.target)

        if call.in_forward:
            call.count_exchange()
            call.flops["split"] += self._flops
            if self._to_plan:
                call.bytes_moved += self._to_plan.received * sum(x[:1].nbytes for x in rows)
            if self._from_plan:
                call.bytes_moved += self._from_plan.received * out[:1].nbytes
        return out

    def _attend(
        self,
        rows: Sequence[Tensor],
        sinks: Tensor | None,
        script: ScriptAttention | None,
        **changes: Any,
    ) -> Tensor:
        q, k, v = rows
        step, _, mask = self.route.planned
        if self._prepared is None:
            options = self._options | changes
            self._prepared = prepare_self_attention(
                step.state, q, k, v, mask=mask, script=script, **options
            )
        step.state.check_open()
        # The kernel gets this rank's rows, so the ranks must not compare its values.
        return operand_log.paused(self._prepared, q, k, v, sinks, script)

    def _attend_within_margin(
        self,
        call: SplitCall,
        rows: Sequence[Tensor],
        sinks: Tensor | None,
        script: ScriptAttention | None,
    ) -> Tensor | None:
        """Some keys are hidden only by a lowered score, which needs a bound on all scores."""
        q, k, v = rows
        route = self.route
        allowed = self._keys.margin
        omits_tokens = sum(route.layout.counts) < route.layout.total
        if math.isfinite(allowed) and omits_tokens:
            return None  # the bound would miss the keys outside the plan
        head_dim = q.shape[-1]
        scale = self._options.get("scale")
        if scale is None:
            scale = head_dim**-0.5
        if q.is_cuda and math.isinf(allowed):
            margin = scores.assumed_margin(call.readings, q, k, scale)
        else:
            margin = scores.needed_margin(call.group, q, k, scale)
        if math.isnan(margin) or margin >= allowed:
            return None
        if route.padded is None:
            return self._attend(rows, sinks, script)

        # The planned mask shows the padding, so an extra channel lowers its scores.
        changes_scores = (
            self._options.get("softcap") or self._options.get("alibi_slopes") is not None
        )
        is_too_wide = head_dim + scores.EXTRA_CHANNELS > _HEAD_DIM_MAX
        if changes_scores or is_too_wide or margin > _LOWERED_MAX * scale:
            return None
        q, k = scores.lower_padding(q, k, route.padded, margin / scale)
        out = self._attend([q, k, v], sinks, script, scale=scale)
        return out * upload(route.padded.has_keys, q.device)


def _move_to_plan(route: PlannedAttention, operands: Sequence[Tensor]) -> Sequence[Tensor]:
    """Moves the rows of Q, K and V. On GPUs, one collective is worth a small copy of all three."""
    q = operands[0]
    are_alike = len({(x.dtype, x.shape[2]) for x in operands}) == 1
    nbytes = max(route.source.counts) * q.shape[1:].numel() * q.itemsize
    if not (q.is_cuda and are_alike and nbytes <= _JOINED_BYTES_MAX):
        return [route.source.move(rows, route.layout) for rows in operands]
    joined = route.source.move(torch.cat([*operands], 1), route.layout)
    return torch.split(joined, [x.shape[1] for x in operands], 1)


def _from_rows(
    call: SplitCall, rows: Tensor, split: Split, shape: tuple[int, int], tokens_first: bool
) -> Tensor:
    """Returns the sharded result for a batch of `shape` from its local `rows`."""
    samples, tokens = shape
    _, heads, value_dim = rows.shape
    axes, placement = split
    local_sizes = dict(zip(axes, placement.sizes, strict=True))
    local_shape = local_sizes.get(SAMPLES, samples), local_sizes.get(TOKENS, tokens)
    local = rows.view(*local_shape, heads, value_dim)
    if tokens_first:
        return from_local(call, local, tuple(map(TOKEN_AXES.index, axes)), placement)
    result = from_local(call, local.transpose(HEADS, TOKENS), axes, placement)
    if heads > 1:  # the heads of a token lie together, as after PyTorch's fused kernels
        result.strides = tokens * heads * value_dim, value_dim, heads * value_dim, 1
    return result
