"""Computes the attention functions of transformers on a sharded cache, without gathering it."""

from __future__ import annotations

import functools

import torch
from torch import Tensor, nn

from seqsync.torch._models.transformers import attention_functions
from seqsync.torch._models.transformers.generation import cache
from seqsync.torch._models.transformers.mask import (
    Builder,
    MaskArguments,
    build,
    build_rows,
    is_known,
    is_skipped,
    query_count,
)
from seqsync.torch._models.wrap import Args, Kwargs
from seqsync.torch._sharded.attention.planning import TOKENS
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.rules import partial_attention
from seqsync.torch._sharded.rules.partial_attention import LocalMask, local_columns
from seqsync.torch._sharded.tensor import SplitTensor, defer, full_tensor


def attend(
    kind: str, original: attention_functions.Function, module: nn.Module, args: Args, kwargs: Kwargs
) -> attention_functions.Result | None:
    """Returns the result of `original`, or None if it must run itself. Collective."""
    arguments = attention_functions.bind(original, module, args, kwargs)
    k = cache.shards_of(arguments.key)
    v = cache.shards_of(arguments.value)
    if k is None or v is None:
        return None
    options = attention_functions.supported_options(k.call, kind, original, module, arguments)
    if options is None or options.pop("dropout"):
        return None
    mask = _flash_mask(arguments, k) if kind == "flash" else _dense_mask(kind, arguments, k)
    if mask is None:
        return None

    query = arguments.query
    output = partial_attention.attend(query, k, v, mask, **options)
    if kind != "eager":
        return output, None
    shape = (*query.shape[:-1], k.shape[TOKENS])
    template = k.local.new_empty(0, dtype=query.dtype)
    weights = defer(
        k.call,
        template,
        shape,
        lambda: attention_functions.weights_of(original, module, args, kwargs),
    )
    return output, weights


def defer_mask(call: SplitCall, kind: str, builder: Builder, options: MaskArguments) -> Tensor:
    """Returns the mask of a prompt that follows a cache. `attend` builds a few rows at a time."""
    options = {name: full_tensor(value) for name, value in options.items()}
    is_deferrable = kind in ("sdpa", "eager") and is_known(kind, builder)
    if not is_deferrable or is_skipped(builder, options, options.get("attention_mask")):
        return builder(**options)
    rows = functools.partial(build_rows, builder, options)
    first_row = rows(0, 1)
    samples, heads, _, keys = first_row.shape
    shape = (samples, heads, query_count(options), keys)
    deferred = defer(call, first_row.new_empty(0), shape, lambda: build(builder, options))
    vars(deferred)["build_rows"] = rows
    return deferred


def _dense_mask(
    kind: str, arguments: attention_functions.Arguments, k: SplitTensor
) -> LocalMask | None:
    """Returns this rank's part of a mask of [samples, heads, queries, keys], if it is one."""
    tokens = arguments.query.shape[TOKENS]
    columns = local_columns(k)
    unbuilt = getattr(arguments.mask, "build_rows", None)
    if unbuilt and getattr(arguments.mask, "compute", None):
        return lambda queries: unbuilt(queries.start, queries.stop).index_select(-1, columns)

    mask = full_tensor(arguments.mask)
    if mask is None:
        is_causal_in_kernel = kind == "sdpa" and arguments.is_causal and tokens > 1
        return None if is_causal_in_kernel else lambda queries: None
    if not isinstance(mask, Tensor) or mask.ndim != 4 or mask.shape[-1] < k.shape[TOKENS]:
        return None
    if kind != "sdpa" and not mask.is_floating_point():  # these would add it to the scores
        return None
    rows = mask.expand(-1, -1, tokens, -1)
    return lambda queries: rows[:, :, queries].index_select(-1, columns)


def _flash_mask(arguments: attention_functions.Arguments, k: SplitTensor) -> LocalMask | None:
    """Returns the mask that FlashAttention derives from the padding and the window."""
    samples, _, keys, _ = k.shape
    tokens = arguments.query.shape[TOKENS]
    window = arguments.options.get("sliding_window", keys)
    if not isinstance(window, int) or window < 1 or _may_be_packed(arguments):
        return None
    padding = full_tensor(arguments.mask)
    if padding is None:
        padding = torch.ones(samples, keys, dtype=torch.bool, device=k.device)
    if padding.shape != (samples, keys):
        return None

    valid = padding.bool()
    positions = valid.cumsum(-1)  # the kernel's window does not count padding
    columns = local_columns(k)
    key_positions = positions[:, None, columns]
    valid_keys = valid[:, None, columns]
    query_positions = positions[:, -tokens:, None]
    valid_queries = valid[:, -tokens:, None]
    least_distance = 0 if arguments.is_causal else 1 - window

    def local_mask(queries: slice) -> Tensor:
        distance = query_positions[:, queries] - key_positions
        sees: Tensor = (distance >= least_distance) & (distance < window) & valid_keys
        if tokens > 1:  # transformers keeps a single query even if it is padding
            sees &= valid_queries[:, queries]
        return sees[:, None]

    return local_mask


def _may_be_packed(arguments: attention_functions.Arguments) -> bool:
    if arguments.mask is not None:  # transformers then ignores documents
        return False
    if "cu_seq_lens_q" in arguments.options:
        return True
    positions = arguments.options.get("position_ids")
    if positions is None or positions.shape[-1] == 1:
        return False
    return bool((full_tensor(positions).diff() != 1).any())
