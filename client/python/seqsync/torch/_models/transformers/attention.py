"""Plans the attention functions of transformers. Any other call runs the function itself."""

from __future__ import annotations

import functools
import inspect
import math
from collections.abc import Callable
from types import FunctionType
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch import _compat
from seqsync.torch._models.structure import by_name
from seqsync.torch._models.transformers import script_code, sources
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.functions import entered
from seqsync.torch._sharded.masks import Keys
from seqsync.torch._sharded.rules.attention import attend, can_plan, keys_of
from seqsync.torch._sharded.tensor import defer, full_tensor

# transformers copies the eager function of these models to most others.
_EAGER = "llama gemma2 gpt_oss whisper gpt_neox opt".split()
_EAGER += ["gpt2"] * _compat.has_version("transformers", "5.0")
_SERVED = {"scaling", "dropout", "is_causal", "module"}
_SERVED_BY_KIND = {
    "flex": {"s_aux"},
    "flash": {"s_aux", "sliding_window", "position_ids", "deterministic"}
    | {"cu_seq_lens_q", "cu_seq_lens_k", "max_length_q", "max_length_k"},
}


class _Known(NamedTuple):
    """An attention function of transformers that planned attention can replace."""

    parameters: frozenset[str]
    unserved: frozenset[str]  # the options that its source names and planned attention lacks
    has_sinks: bool


def _plain(function: object) -> object:
    """transformers binds the kernel of FlashAttention with a partial."""
    if isinstance(function, functools.partial) and not function.args:
        if function.keywords.keys() <= {"implementation"}:
            function = function.func
    return sources.undecorated(function)


def kind_of(function: object) -> str | None:
    function = _plain(function)
    kind = getattr(function, "__name__", "").removesuffix("_attention_forward")
    if sources.home(function) != f"transformers.integrations.{kind}_attention":
        return None
    if kind == "flex" and script_code.in_functions(function):  # the patch expects a BlockMask
        return None
    return kind if kind in ("sdpa", "flash", "flex") else None


@functools.lru_cache(64)
def _recognize(kind: str, function: FunctionType) -> _Known | None:
    model = None
    if kind == "eager":
        copied = (x for x in _EAGER if sources.is_copy(function, x, "eager_attention_forward"))
        if (model := next(copied, None)) is None:
            return None
    if (definition := sources.definition_of(function)) is None:
        return None
    parameters = frozenset(inspect.signature(function).parameters)
    served = _SERVED | _SERVED_BY_KIND.get(kind, set()) | (parameters & {"softcap"})
    return _Known(parameters, (parameters | definition.strings) - served, model == "gpt_oss")


def planned(
    call: SplitCall,
    kind: str,
    original: Any,
    module: Any,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    real: Callable[[tuple[int, int]], Tensor] | None,
) -> tuple[Tensor, Tensor | None] | None:
    """The output and the weights. `real` tells the tokens of joined per-rank batches."""
    function = _plain(original)
    if not isinstance(function, FunctionType) or script_code.in_functions(function):
        return None
    if (known := _recognize(kind, function)) is None:
        return None
    given = kwargs if len(args) == 4 else by_name(original, (module, *args), kwargs)
    options = {name: x for name, x in given.items() if x is not None and x is not False}
    names = "query", "key", "value", "attention_mask"
    q, k, v, mask = args if len(args) == 4 else (options.pop(name, None) for name in names)
    if options.keys() & known.unserved or not can_plan(q, k, v):
        return None
    causal = given.get("is_causal")
    causal = getattr(module, "is_causal", True) if causal is None else causal
    sinks = options.get("s_aux") if kind in ("flash", "flex") else None
    if kind == "flash":
        keys = _flash_keys(call, mask, q.shape[0], q.shape[2], causal, options, real)
    else:
        keys = keys_of(call, mask, q.shape[2], kind == "sdpa" and mask is None and bool(causal))
    # A query without keys puts all its weight on the sink.
    if keys and known.has_sinks and math.isinf(keys.margin):
        keys = call.memo(("sinks", keys), functools.partial(Keys, keys.low, keys.high, keys.valid))
    dropout = options.get("dropout", 0) if module.training or kind != "eager" else 0
    out = attend(
        call,
        q,
        k,
        v,
        keys,
        scale=options.get("scaling"),
        dropout=dropout,
        softcap=options.get("softcap") if "softcap" in known.parameters else None,
        sinks=module.sinks if known.has_sinks else sinks,
    )
    if out is None:
        return None
    weights = None
    if kind == "eager" and not dropout:  # only a hook is likely to read them

        def compute() -> Tensor:
            whole = [full_tensor(x) for x in args]
            with entered(None):
                result: Tensor = original(module, *whole, **kwargs)[1]
            return result

        weights = defer(call, q.new_empty(0), (*q.shape[:3], q.shape[2]), compute)
    return out.transpose(1, 2), weights


@_compat.unrecorded
@torch.inference_mode(False)
def _flash_keys(
    call: SplitCall,
    mask: Tensor | None,
    samples: int,
    tokens: int,
    causal: bool,
    options: dict[str, Any],
    real: Callable[[tuple[int, int]], Tensor] | None,
) -> Keys | None:
    """FlashAttention gets padding, documents and the window as separate arguments."""
    bounds, positions = options.get("cu_seq_lens_q"), options.get("position_ids")
    window = options.get("sliding_window", tokens)
    if mask is not None and mask.shape != (samples, tokens):
        return None

    def describe() -> Keys | None:
        token = torch.arange(tokens, device="cpu").expand(samples, -1)
        valid, starts = real((samples, tokens)) if real else token >= 0, token == 0
        if mask is not None:
            valid = valid & full_tensor(mask).bool().cpu()
        elif bounds is not None:
            if not torch.equal(bounds, options.get("cu_seq_lens_k", bounds)):
                return None
            starts = starts | torch.isin(
                token + tokens * torch.arange(samples, device="cpu")[:, None], bounds.cpu()
            )
        elif (
            positions is not None
            and positions.shape == (samples, tokens)
            and (samples == 1 or real)
        ):
            starts = starts | (positions == positions.min()).cpu()
        ends = starts.roll(-1, 1)
        low = token.where(starts, 0).cummax(1).values.maximum(token - window + 1)
        last = token.where(ends, tokens).flip(1).cummin(1).values.flip(1)
        high = (token if causal else last.minimum(token + window - 1)) + 1
        return Keys(low, high.where(valid, low), valid)

    # The tensors stay alive with the result, and so keep their ids.
    key = "flash", samples, tokens, causal, window, *map(id, (mask, bounds, positions))
    return call.memo(key, lambda: (describe(), mask, bounds, positions))[0]
