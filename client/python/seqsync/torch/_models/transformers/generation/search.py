"""Runs `generate` on all ranks together.

Each rank runs the library's own search on the same logits. The ranks share a cache, so they must
also draw the same tokens and stop at the same one.
"""

from __future__ import annotations

import contextlib
import functools
from typing import Any

from torch import Tensor, nn
from transformers import PreTrainedModel, StoppingCriteriaList

from seqsync._patching import patched
from seqsync.errors import Error, may_be_from_unequal_calls
from seqsync.torch._core import streams
from seqsync.torch._core.consistency.handshakes import Intent
from seqsync.torch._core.runtime import Runtime
from seqsync.torch._models.adapter_state import AdapterState, Search
from seqsync.torch._models.arguments import Inputs, by_name
from seqsync.torch._models.transformers.generation import cache as kv
from seqsync.torch._models.wrap import Args, Kwargs, Wrapping, wrapped
from seqsync.torch._sharded.interop import block

# The one method that sees the final configuration, and all criteria, such as that for `max_time`.
_CRITERIA_METHOD = "_get_stopping_criteria"


def generate(adapter: AdapterState, model: PreTrainedModel, args: Args, kwargs: Kwargs) -> Wrapping:
    """Wraps `generate` inside a `split` block. Collective."""
    runtime = adapter.context.runtime
    _meet(adapter)
    search = Search(model)
    inputs = by_name(model.generate, args, kwargs)
    with contextlib.ExitStack() as stack:
        # Only the calls of `model` itself are split, and not those of an encoder, for example.
        stack.enter_context(adapter.unsplit())
        stack.enter_context(block.inside(None))
        stack.enter_context(patched(adapter, "search", search))
        stack.enter_context(patched(runtime, "is_decoding", False))  # until the first call
        stack.enter_context(streams.common(runtime.group, runtime.device))
        if hasattr(model, _CRITERIA_METHOD):
            wrapper = functools.partial(_configure, adapter, inputs)
            method = wrapped(model, wrapper, _CRITERIA_METHOD)
            stack.enter_context(patched(model, _CRITERIA_METHOD, method))
        result = yield args, kwargs
    while search.caches:
        kv.share(search.caches.popitem()[1])
    runtime.serve_reads()  # frees the shards, unless the script has got the cache
    return result


def _meet(adapter: AdapterState) -> None:
    """Waits for all ranks, and raises if some have gone on without this call."""
    runtime = adapter.context.runtime
    try:
        if not runtime.min_ranks:
            adapter.reads.before_collective(Intent.CALL)
        runtime.revive()
    except Error as error:
        if not may_be_from_unequal_calls(error):
            raise
        raise type(error)(
            f"{error}; inside seqsync.torch.split, all ranks must call generate together; on one "
            "rank alone, call it inside seqsync.torch.unsplit(model)",
            error.code,
        ) from None


def _configure(
    adapter: AdapterState, inputs: Inputs, model: nn.Module, args: Args, kwargs: Kwargs
) -> Wrapping:
    """Notes the kind of search, and returns stopping criteria that hold for all ranks."""
    criteria = yield args, kwargs
    search = adapter.search
    if search is None:  # in a nested call, which one rank may make alone
        return criteria
    config = args[0] if args else kwargs["generation_config"]
    mode = config.get_generation_mode(inputs.get("assistant_model")).value
    if mode not in ("greedy_search", "sample"):
        search.why_gathered = f"it runs {mode.replace('_', ' ')}, not greedy search or sampling"
    return _CommonCriteria(criteria, adapter.context.runtime)


class _CommonCriteria(StoppingCriteriaList):  # type: ignore[misc]
    """Ends a sequence as soon as any rank would, since clocks and callbacks differ by rank."""

    def __init__(self, criteria: StoppingCriteriaList, runtime: Runtime) -> None:
        super().__init__(criteria)
        self._runtime = runtime

    def __call__(self, *args: Any, **kwargs: Any) -> Tensor:
        is_done: Tensor = super().__call__(*args, **kwargs)
        self._runtime.serve_reads()
        by_rank = self._runtime.group.numbers(*is_done.tolist())
        return is_done.new_tensor(by_rank).any(0)
