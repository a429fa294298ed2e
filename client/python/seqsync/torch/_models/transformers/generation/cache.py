"""Keeps the keys and values of a `DynamicCache` sharded along their tokens.

The cache keeps its classes, and holds sharded tensors of the usual shapes. So the script can crop,
copy or save it. Positions go to the ranks in turn, in pages of 64:

    rank = position // 64 % ranks

The shards thus stay balanced as the cache grows or its window slides, and no key moves again.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor
from transformers.cache_utils import DynamicCache, DynamicLayer, DynamicSlidingWindowLayer

from seqsync.errors import warn
from seqsync.torch._internals import compat
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.transformers import sources
from seqsync.torch._plan.runs import Runs
from seqsync.torch._plan.tables import Meter
from seqsync.torch._sharded.attention.planning import TOKENS
from seqsync.torch._sharded.call import SplitCall, agreed, running
from seqsync.torch._sharded.lone_reads import reads
from seqsync.torch._sharded.placement import Basis, Placement, Split
from seqsync.torch._sharded.tensor import (
    Sharded,
    SplitTensor,
    current,
    defer,
    from_local,
    full_tensor,
    is_split,
    split_of,
    to_local,
)

ARGUMENTS = "cache", "past_key_values"  # the names under which a model takes its cache
_PAGE_TOKENS = 64

# The caches that a model has read outside a known attention function. They stay whole.
gathered: weakref.WeakSet[DynamicCache] = weakref.WeakSet()


def argument_of(inputs: Inputs) -> Any:
    """Returns the cache among the arguments of a call, or None."""
    return next((inputs[name] for name in ARGUMENTS if inputs.get(name) is not None), None)


def why_whole(cache: Any) -> str | None:
    """Returns the reason if `cache` cannot be sharded."""
    if type(cache) is not DynamicCache:
        return f"its cache is a {type(cache).__name__}, not a DynamicCache"
    if cache.offloading:
        return "its cache is offloaded"
    if "update" in vars(cache):
        return "the script has replaced the update method of its cache"
    for layer in cache.layers:
        if type(layer) not in (DynamicLayer, DynamicSlidingWindowLayer):
            return f"its cache has a {type(layer).__name__}"
    for cls in (DynamicCache, DynamicLayer, DynamicSlidingWindowLayer):
        if sources.home(cls.update) != cls.__module__ or not sources.is_released(cls.update):
            return f"the update method of {cls.__name__} is patched or edited"
    return None


def tensors(cache: object) -> list[Tensor]:
    """Returns the keys and the values of all layers."""
    return [x for _, _, x in _entries(cache)]


def gather(cache: object) -> None:
    """Gives every rank all of `cache`."""
    _replace_sharded(cache, full_tensor)


def share(cache: object) -> None:
    """Lets one rank read `cache` alone. All ranks must call it."""
    reads.share(tensors(cache))


def unshare(cache: object) -> None:
    """Undoes `share`, which would keep each old shard beside its successor until a call ends."""

    def unnamed(x: Sharded) -> Tensor:
        x = current(x)
        return from_local(x.call, x.local, *split_of(x)) if is_split(x) else x.local

    _replace_sharded(cache, unnamed)


def _entries(cache: object) -> Iterator[tuple[object, str, Tensor]]:
    for layer in cache.layers if isinstance(cache, DynamicCache) else ():
        for name in ("keys", "values"):
            x = getattr(layer, name, None)
            if isinstance(x, Tensor):
                yield layer, name, x


def _replace_sharded(cache: object, function: Callable[[Sharded], Tensor]) -> None:
    for layer, name, x in _entries(cache):
        if type(x) is Sharded:
            setattr(layer, name, function(x))


@compat.uncompiled
def update(
    decoding: SplitCall,
    cache: Any,
    key_states: Tensor,
    value_states: Tensor,
    layer_idx: int,
    *args: object,
    **kwargs: object,
) -> Any:
    """Stands for `cache.update`. Outside a split call, the new shards belong to `decoding`.

    The results are deferred: `shards_of` leads to their shards, and any other use gathers them.
    """
    past = cache.get_seq_length(layer_idx)
    if past == 0:  # a prompt attends to itself, in the layout of its plan
        return DynamicCache.update(cache, key_states, value_states, layer_idx, *args, **kwargs)

    call = running.call or decoding
    call.operator = "the KV cache"
    layer = cache.layers[layer_idx]
    keys = _append(call, layer.keys, key_states, past)
    values = _append(call, layer.values, value_states, past)
    layer.keys = keys
    layer.values = values
    if layer.is_sliding:
        added = key_states.shape[TOKENS]
        end = past + added
        reach = layer.sliding_window - 1
        layer.cumulative_length = end
        if not getattr(layer, "record_past", False):  # which lets a search take tokens back
            layer.keys = _last(keys, reach, end)
            layer.values = _last(values, reach, end)
        keys = _last(keys, reach + added, end)
        values = _last(values, reach + added, end)
    return _deferred(cache, keys), _deferred(cache, values)


def shards_of(x: Tensor) -> SplitTensor | None:
    """Returns the sharded tensor behind a result of `update`, unless that has been gathered."""
    if type(x) is Sharded and x.compute and x.origin is not None and is_split(x.origin):
        return x.origin
    return None


def _pages(call: SplitCall, first: int, end: int) -> Split:
    """Returns the split of the positions from `first` up to `end`."""

    def deal() -> Split:
        pages = np.arange(first // _PAGE_TOKENS, end // _PAGE_TOKENS + 2)
        bounds = (pages * _PAGE_TOKENS).clip(first, end)
        ranks = Runs(pages[:-1] % call.group.size, np.diff(bounds))
        # Each length occurs once, so it must not displace the model's cached placements.
        placement = Placement(call.group, ranks, (end - first,), Basis.SHAPES, Meter())
        return Split((TOKENS,), placement)

    return call.memo(("pages", first, end), deal)


def _append(call: SplitCall, stored: Tensor, new: Tensor, past: int) -> Sharded:
    """Joins two tensors that meet at position `past`. Collective, if one is split otherwise."""
    first = past - stored.shape[TOKENS]
    end = past + new.shape[TOKENS]
    with agreed():
        local_stored = to_local(stored, *_pages(call, first, past))
        local_new = to_local(new, *_pages(call, past, end))
    local = torch.cat([local_stored, local_new], TOKENS)
    return from_local(call, local, *_pages(call, first, end))


def _last(x: Sharded, tokens: int, end: int) -> Sharded:
    """Returns the last `tokens` of `x`, which ends at position `end`."""
    if tokens >= x.shape[TOKENS]:
        return x
    split = _pages(x.call, end - tokens, end)
    dropped = x.local.shape[TOKENS] - split.placement.count
    return from_local(x.call, x.local[:, :, dropped:], *split)


def _deferred(cache: DynamicCache, x: Sharded) -> Sharded:
    def gather_for_model() -> Tensor:
        if cache not in gathered:
            gathered.add(cache)
            warn(
                "every rank gathers and keeps the whole KV cache, since the model reads it with "
                "other code than transformers' sdpa, eager or flash attention, or with dropout"
            )
        with agreed():
            whole: Tensor = full_tensor(x)
        return whole

    deferred = defer(x.call, x.local.new_empty(0), x.shape, gather_for_model)
    deferred.origin = x
    return deferred
