"""Self-attention through the daemon's plan."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._core.internal import Planned
from seqsync.torch._plan.mask import Mask
from seqsync.torch._sharded import masks, moves, scores
from seqsync.torch._sharded.call import MIN_TOKENS, NeedsPadding, SplitCall, running
from seqsync.torch._sharded.masks import Keys, MaskInfo, Sequences
from seqsync.torch._sharded.placement import NOBODY, Axes, Placement, Split
from seqsync.torch._sharded.tensor import (
    Sharded,
    from_local,
    full_tensor,
    is_split,
    simplest,
    to_local,
)
from seqsync.torch._transport.layout import Layout
from seqsync.torch._transport.memory import upload

_DTYPES = torch.float32, torch.bfloat16, torch.float16
_HEAD_DIM_MAX = 1024
_LOWERED_MAX = 1e8  # its root fits float16, and kernels still round such a product safely
TOKEN_AXES = 0, 2  # of [samples, heads, tokens, head_dim]


def keys_of(call: SplitCall, mask: Tensor | None, tokens: int, causal: bool) -> Keys | None:
    if mask is None:
        return call.memo(("keys", tokens, causal), lambda: Keys.plain(tokens, causal))
    if causal or is_split(mask):
        return None
    if isinstance(mask_info := getattr(mask, "mask_info", None), MaskInfo):
        same = mask_info.is_bool == (mask.dtype == torch.bool) and mask.shape[-1] == tokens
        return mask_info.keys() if same else None
    return masks.of_tensor(full_tensor(mask), tokens)


def plan(
    call: SplitCall, found: Sequences, shape: tuple[int, int], strategy: str
) -> tuple[Planned, Tensor]:
    """The step for `found`, and the rank of each token of the batch in it."""
    planned = call.plan(found.lengths, found.masks, strategy)
    ranks = torch.full((shape[0] * shape[1],), NOBODY, dtype=torch.int16, device="cpu")
    for rank, held in enumerate(planned.layout.held):
        ranks[found.rows[held]] = rank
    return planned, ranks.view(shape)


class _PlannedAttention(NamedTuple):
    planned: Planned
    layout: Layout  # of the rows of the flattened batch, in the order of the step
    axes: Axes  # of the result
    placement: Placement
    pairs: int  # of a query and a key that it sees, roughly
    padded: scores.PaddedRows | None  # if the planned mask does not hide the padding


def _route(call: SplitCall, keys: Keys, q: Sharded, any_order: bool) -> _PlannedAttention | None:
    axes, placement, shape = q.axes, q.placement, (q.shape[0], q.shape[2])
    source = moves.widen(call, Split(axes, placement), TOKEN_AXES, q.shape).ranks
    if ((source == NOBODY) & keys.valid).any():
        if call.can_restart:
            raise NeedsPadding("attention")
        return None
    masked = masks.sequences(keys, source != NOBODY)
    if (found := masked or masks.sequences_with_padding(keys, source != NOBODY)) is None:
        return None
    is_causal = any(mask == Mask.causal() or mask.causal_areas for mask in found.masks)
    places_samples = shape[0] > 1 and (
        call.group.transport.serves(q.device) or call.control.has_link
    )
    if len(found.lengths) > shape[0] or places_samples:
        strategy = "auto"
    else:
        strategy = "zigzag" if is_causal or shape[0] > 1 else "contiguous"
    planned, ranks = plan(call, found, shape, strategy)
    rows = found.rows
    is_free = (
        not placement.planned and not placement.skips_padding and bool((ranks != NOBODY).all())
    )
    if places_samples and is_free:
        # The result stays where the plan has it, and the rest of the model follows.
        index, placement = simplest(call, call.placement(ranks, planned=True))
        axes = TOKEN_AXES if index is None else (TOKEN_AXES[index],)
    elif any_order and {planned.mask or mask for mask in found.masks} == {Mask.full()}:
        # Each sequence's tokens are numbered so that as few as possible change rank.
        sequence = torch.repeat_interleave(torch.tensor(found.lengths, device="cpu"))
        have, want = (sequence * call.group.size + x.flatten()[rows] for x in (source, ranks))
        rows = torch.empty_like(rows).index_put_(
            (want.argsort(stable=True),), rows[have.argsort(stable=True)]
        )
    elif is_causal and is_free:
        index, single = simplest(call, call.placement(ranks, planned=True))
        axes, placement = ((2,), single) if index == 1 else (axes, placement)
    layout = Layout(call.group, [rows[held] for held in planned.layout.held], source.numel())
    padded = None if masked else _padded_rows(keys, shape, layout.mine)
    pairs = int((keys.high - keys.low).expand(shape).sum())
    return _PlannedAttention(planned, layout, axes, placement, pairs, padded)


def _padded_rows(keys: Keys, shape: tuple[int, int], rows: Tensor) -> scores.PaddedRows:
    is_padding = ~keys.valid.expand(shape).reshape(-1, 1, 1)
    has_keys = keys.has_any(shape[0]).reshape(-1, 1, 1)
    return scores.PaddedRows(is_padding[rows], has_keys[rows])


def _run(
    call: SplitCall,
    route: _PlannedAttention,
    keys: Keys,
    rows: list[Tensor],
    options: dict[str, Any],
) -> Tensor | None:
    """Attention on the rows of a plan, unless a hidden key could have a weight."""
    q, k, v = rows
    kernel: Callable[..., Tensor] = route.planned.step.attention
    run = functools.partial(kernel, mask=route.planned.mask, **options)
    if math.isinf(keys.margin) and not route.padded:
        return run(q, k, v)
    if math.isfinite(keys.margin) and sum(route.layout.counts) < route.layout.total:
        return None  # the bound would miss the keys outside the plan
    scale = q.shape[-1] ** -0.5 if options.get("scale") is None else options["scale"]
    margin = scores.needed_margin(call.group, q, k, scale)
    if not margin < keys.margin:  # it may be NaN
        return None
    if not route.padded:
        return run(q, k, v)
    if options.get("softcap") or options.get("alibi_slopes") is not None:
        return None
    if margin > _LOWERED_MAX * scale or q.shape[-1] + scores.EXTRA_CHANNELS > _HEAD_DIM_MAX:
        return None
    q, k = scores.lower_padding(q, k, route.padded, margin / scale)
    return run(q, k, v, scale=scale) * upload(route.padded.has_keys, q.device)


def attend(
    call: SplitCall, q: Tensor, k: Tensor, v: Tensor, keys: Keys | None, **options: Any
) -> Tensor | None:
    """Planned self-attention on [samples, heads, tokens, head_dim], or None if it does not apply.

    `options` are those of `Step.attention`.
    """
    if keys is None or not running.call or not can_plan(q, k, v):
        return None
    batch, heads, tokens, _ = q.shape
    if (
        len({x.placement if is_split(x) and x.placement.skips_padding else None for x in (q, k, v)})
        > 1
    ):
        return None  # cross-attention, where each side has its own padding
    if not (is_split(q) and {*q.axes} <= {*TOKEN_AXES}):
        axis = (2,), call.blocks(tokens)
        q = from_local(call, to_local(q, *axis), *axis)
    assert is_split(q)
    # Many short sequences, as in temporal attention, are better dealt to the ranks whole.
    is_long = tokens > max(batch, MIN_TOKENS - 1) and 2 in q.axes and q.placement.balanced
    if not (is_long or q.placement.planned) or len(keys.low) not in (1, batch):
        return None
    key = "route", keys, q.axes, q.placement, batch, tokens, not options.get("dropout")
    if (route := call.memo(key, lambda: _route(call, keys, q, key[-1]))) is None:
        return None
    source = moves.widen(call, Split(q.axes, q.placement), TOKEN_AXES, q.shape).layout
    target = moves.widen(call, Split(route.axes, route.placement), TOKEN_AXES, q.shape).layout
    parts = [to_local(x, q.axes, q.placement).transpose(1, 2).flatten(0, 1) for x in (q, k, v)]
    rows = [source.move(x, route.layout) for x in parts]
    if (out := _run(call, route, keys, rows, options)) is None:
        return None
    call.watch(out)
    own = dict(zip(route.axes, route.placement.sizes, strict=True))
    held = route.layout.move(out, target).unflatten(0, (own.get(0, batch), own.get(2, tokens)))
    if call.in_forward:
        call.flops[True] += 2 * heads * route.pairs * (q.shape[3] + v.shape[3])
        call.bytes_moved += source.received(route.layout) * sum(x[:1].nbytes for x in rows)
        call.bytes_moved += route.layout.received(target) * out[:1].nbytes
    result = from_local(call, held.transpose(1, 2), route.axes, route.placement)
    width = v.shape[3]
    result.strides = (tokens * heads * width, width, heads * width, 1) if heads > 1 else None
    return result


def can_plan(q: Tensor, k: Tensor, v: Tensor) -> bool:
    if not q.ndim == k.ndim == v.ndim == 4 or not (q.numel() and k.numel() and v.numel()):
        return False
    return (
        (len(q), q.shape[2], q.shape[3]) == (len(k), k.shape[2], k.shape[3])
        and k.shape[:3] == v.shape[:3]
        and q.shape[1] % k.shape[1] == 0
        and max(q.shape[3], v.shape[3]) <= _HEAD_DIM_MAX
        and all(x.dtype in _DTYPES for x in (q, k, v))
        and q.device.type in ("cpu", "cuda")
    )
