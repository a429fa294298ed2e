"""Routes the calls with a KV cache that all ranks make together, without gradients.

    with split(model), torch.no_grad():
        cache = model(prompt, use_cache=True).past_key_values  # a split call
        model(token, past_key_values=cache)                    # a decoding call

A decoding call has too few tokens to split. It plans no step, and each rank runs the model on plain
tensors. Only attention is divided, by the keys that each rank has.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from transformers import Cache, PreTrainedModel

from seqsync._patching import patched
from seqsync.errors import Error, warn
from seqsync.torch._core import streams
from seqsync.torch._core.structure import map_tensors
from seqsync.torch._internals import compat
from seqsync.torch._models.adapter_state import AdapterState
from seqsync.torch._models.arguments import Inputs, by_name
from seqsync.torch._models.call import agreement, split_call, unsplit_call
from seqsync.torch._models.family import Family, Hints
from seqsync.torch._models.transformers import attention_functions, mask, padding, registries
from seqsync.torch._models.transformers.generation import cache as kv
from seqsync.torch._models.transformers.generation import cached_attention
from seqsync.torch._models.transformers.scope import batch_shape
from seqsync.torch._models.wrap import Args, Kwargs, Wrapping
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall
from seqsync.torch._sharded.interop import block
from seqsync.torch._sharded.tensor import full_tensor

_ATTENTION_LAYERS = {"full_attention", "sliding_attention", "chunked_attention"}


def run(
    adapter: AdapterState, family: Family, model: PreTrainedModel, args: Args, kwargs: Kwargs
) -> Wrapping:
    """Calls `model`, and leaves its cache sharded if that is possible. Collective."""
    inputs = by_name(model.forward, args, kwargs)
    cache = kv.argument_of(inputs)
    reason = _why_unsplit(model, inputs, cache) or _why_search_gathers(adapter, cache)
    if reason:
        warn(f"every rank keeps the whole KV cache of {type(model).__name__}, since {reason}")
    if reason or cache in kv.gathered:
        kv.gather(cache)
        return (yield from unsplit_call.run(adapter, model, args, kwargs, reason=None))

    call = _begin(adapter, model, inputs, cache)
    if adapter.search:  # comparing the weights again would slow down each token
        adapter.context.runtime.is_decoding = True
    shape = batch_shape(inputs)
    with contextlib.ExitStack() as stack:
        stack.enter_context(_without_compiler())
        if cache is not None:
            stack.enter_context(patched(cache, "update", functools.partial(kv.update, call, cache)))
        if shape and shape[-1] >= MIN_TOKENS:
            hints = Hints(is_submodule=model not in adapter.roots, fills_cache=True)
            batch = agreement.CommonBatch(inputs, hints)
            result = yield from split_call.run(adapter, family, model, batch, len(args))
        else:
            result = yield from _decode(adapter, call, model, args, kwargs)

    if cache is None:
        cache = _returned_cache(result)
    if adapter.search is None:
        kv.share(cache)
        return result
    if cache is not None:
        adapter.search.caches[id(cache)] = cache
    return map_tensors(result, _for_search)


def _why_unsplit(model: PreTrainedModel, inputs: Inputs, cache: object) -> str | None:
    config = model.config.get_text_config(decoder=True)
    if model.config.is_encoder_decoder or getattr(config, "add_cross_attention", False):
        return "it is an encoder-decoder model"
    layer_types = getattr(config, "layer_types", None) or ()
    if getattr(model, "_is_stateful", False) or not _ATTENTION_LAYERS.issuperset(layer_types):
        return "some of its layers keep a state other than keys and values"
    if padding.option(model, inputs, "output_attentions"):
        return "output_attentions needs all keys"
    return None if cache is None else kv.why_whole(cache)


def _why_search_gathers(adapter: AdapterState, cache: Cache | None) -> str | None:
    """The prompt is split in any search."""
    if adapter.search is None or cache is None or cache.get_seq_length() == 0:
        return None
    return adapter.search.why_gathered


def _begin(
    adapter: AdapterState, model: nn.Module, inputs: Inputs, cache: Cache | None
) -> SplitCall:
    """Compares the ranks' inputs, and returns a call without a step, to own the new shards."""
    adapter.context.runtime.serve_reads()  # a rank may still be reading the cache alone
    kv.unshare(cache)
    state = {"the length of the KV cache": [0 if cache is None else cache.get_seq_length()]}
    if difference := agreement.begin_call(adapter, model, inputs | state).options:
        raise Error(f"in a call with a sharded KV cache, {difference}", "BATCH_MISMATCH")
    return adapter.ended_call()


def _without_compiler() -> contextlib.AbstractContextManager[object]:
    """A compiled layer would trace the library's own attention, and so gather the cache."""
    if compat.uses_compile() and hasattr(torch.compiler, "set_stance"):
        stance: contextlib.AbstractContextManager[object] = torch.compiler.set_stance("force_eager")
        return stance
    return contextlib.nullcontext()


def _decode(
    adapter: AdapterState, call: SplitCall, model: nn.Module, args: Args, kwargs: Kwargs
) -> Wrapping:
    python_modules = {sys.modules.get(type(module).__module__) for module in model.modules()}
    with contextlib.ExitStack() as stack:
        stack.enter_context(patched(adapter, "in_unsplit_call", True))
        stack.enter_context(block.inside(None))
        if model.training and adapter.search is None:  # the ranks need the same dropout
            stack.enter_context(streams.common(call.group, call.runtime.device))
        registries.replace(stack, python_modules, _attention, _mask)
        try:
            result = yield _plain((args, kwargs))
        except BaseException as error:
            call.abort(error)  # the other ranks wait in attention
            raise
    return _plain(result)


@compat.uncompiled
def _attention(
    kind: str, original: attention_functions.Function, module: nn.Module, *args: Any, **kwargs: Any
) -> attention_functions.Result:
    result = cached_attention.attend(kind, original, module, args, kwargs)
    return result or original(module, *_plain(args), **_plain(kwargs))


def _mask(kind: str, original: mask.Builder, *args: object, **options: object) -> Tensor:
    """A few queries have a small mask, which is built as usual."""
    return original(*args, **options)


def _plain(value: object) -> Any:
    return map_tensors(value, lambda _, x: full_tensor(x), updates_objects=True)


def _for_search(path: str, x: Tensor) -> object:
    """Logits processors and samplers get plain tensors. Hidden states may stay sharded."""
    return full_tensor(x) if path == "logits" else x


def _returned_cache(result: object) -> Cache | None:
    values = tuple(result.values()) if isinstance(result, Mapping) else result
    if not isinstance(values, tuple):
        return None
    return next((x for x in values if isinstance(x, Cache)), None)
