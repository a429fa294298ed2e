"""What the sharded tensor cannot know of a transformers model: its padding, masks and batches.

The first layer of a stack takes its tokens in the layout that the daemon has planned, without the
padding that the call skips.
"""

from __future__ import annotations

import inspect
import weakref
from typing import Any

from torch import Tensor, nn
from transformers.utils import ModelOutput

from seqsync.errors import UnsupportedError, warn
from seqsync.torch._models.family import Family, Hints, Samples
from seqsync.torch._models.structure import Inputs, by_name
from seqsync.torch._models.transformers import alibi, batches, padding, tokenwise
from seqsync.torch._models.transformers.scope import ModelScope, Pass
from seqsync.torch._models.wrap import Wrapping, wrap
from seqsync.torch._sharded.call import is_bypassed, running
from seqsync.torch._sharded.functions import entered, wrap_whole
from seqsync.torch._sharded.tensor import full_tensor, redistribute
from seqsync.torch._transport.group import Group

CACHES = "cache", "past_key_values"


_warned_of_cache: weakref.WeakSet[nn.Module] = weakref.WeakSet()


class NoCache:
    """Stands where a split call would return its KV cache."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name not in ("update", "get_seq_length", "layers"):
            raise AttributeError(name)
        raise _no_cache()


def _no_cache() -> UnsupportedError:
    return UnsupportedError("a split call has no KV cache; pass use_cache=True to run it unsplit")


class Transformers(Family):
    def prepare(self, model: nn.Module) -> None:
        for module in model.modules():
            tokenwise.prepare(module)
            alibi.prepare(module)
            if type(module).__name__.endswith("RotaryEmbedding"):
                wrap(module, _rotary)
        for name, module in model.named_modules():
            if not isinstance(module, nn.ModuleList) or not any(map(_attends, module.modules())):
                continue
            if any("_seqsync_layer" in vars(each) for each in _above(model, name, module)):
                continue
            packs = all(any(map(_attends, layer.modules())) for layer in module)
            packs &= not any(isinstance(each, nn.Conv1d) for each in module.modules())
            for index, layer in enumerate(module):
                vars(layer)["_seqsync_layer"] = name if packs else None, index
                wrap(layer, _layer)

    def why_unsplit(self, inputs: Inputs) -> str | None:
        caches = [inputs[name] for name in CACHES if inputs.get(name) is not None]
        if any(isinstance(cache, NoCache) for cache in caches):
            raise _no_cache()
        if caches or inputs.get("use_cache"):
            return "it has a KV cache, as with use_cache=True or prefix tuning"
        return None if inputs.get("encoder_outputs") is None else "it gets encoder_outputs"

    def join(self, group: Group, model: Any, inputs: Inputs) -> tuple[Inputs, Samples]:
        return batches.join(group, model, inputs)

    def forward(
        self, model: Any, args: tuple[Any, ...], kwargs: dict[str, Any], hints: Hints
    ) -> Wrapping:
        call = running.call
        assert call
        inputs, config = by_name(model.forward, args, kwargs), model.config
        if isinstance(running.scope, ModelScope):
            with entered(call, ModelScope(running.scope.shared, model, inputs)):
                return (yield args, kwargs)
        call.vocabulary = getattr(config.get_text_config(decoder=True), "vocab_size", 0)
        caches = bool(getattr(config.get_text_config(decoder=True), "use_cache", False))
        accepted = inspect.signature(model.forward).parameters.values()  # a user's may lack it
        drops_cache = (
            caches
            and not getattr(config, "is_encoder_decoder", False)
            and not self.why_unsplit(inputs)
            and inputs.get("use_cache") is None
            and any(p.name == "use_cache" or p.kind == p.VAR_KEYWORD for p in accepted)
            and "use_cache" not in list(inputs)[: len(args)]
        )
        # A tuple has a slot for the cache.
        is_tuple = drops_cache and padding.option(model, inputs, "return_dict") is False
        kwargs = kwargs | ({"use_cache": False} if drops_cache else {})
        kwargs = kwargs | ({"return_dict": True} if is_tuple else {})

        def attempt(treatment: padding.Treatment) -> Wrapping:
            shared = Pass(model, inputs, hints, treatment)
            try:
                with entered(call, ModelScope(shared, model, inputs)):
                    result = yield args, kwargs
            finally:
                shared.end()
            if drops_cache and shared.separates_documents:
                _warn_of_cache(model, shared, inputs.get("position_ids"))
            return result

        outputs = yield from padding.run(call, model, inputs, hints, attempt)
        if drops_cache and isinstance(outputs, ModelOutput):
            _mark_caches(outputs)
        return outputs.to_tuple() if is_tuple else outputs


TRANSFORMERS = Transformers()


def _warn_of_cache(model: nn.Module, shared: Pass, positions: Tensor | None) -> None:
    """transformers looks for packed documents only if it has no cache, as in a split call."""
    if positions is None or model in _warned_of_cache:
        return
    if model.training and model.is_gradient_checkpointing:  # which turns the cache off as well
        return
    rows = full_tensor(positions).cpu()
    rows = rows[0] if rows.ndim == 3 else rows  # the first axis has the positions in the text
    if ((rows.diff() != 1) & shared.real(rows.shape)[:, 1:]).any():
        _warned_of_cache.add(model)
        warn(
            "position_ids mark packed documents, which a split call keeps apart; without seqsync, "
            f"{type(model).__name__} would build a KV cache and attend across them; pass "
            "use_cache=False to get the same numbers from both"
        )


def _mark_caches(outputs: Any) -> None:
    values = dict(outputs) | {name: NoCache() for name in CACHES if name in vars(outputs)}
    outputs.clear()
    for name in dict.fromkeys([*outputs.__dataclass_fields__, *values]):  # tuples keep this order
        if name in values:
            outputs[name] = values[name]


def _above(model: nn.Module, name: str, stack: nn.ModuleList) -> list[nn.Module]:
    """The modules around a stack, and its first layer."""
    path = name.split(".")
    return [stack[0], *(model.get_submodule(".".join(path[:i])) for i in range(1, len(path)))]


def _attends(module: nn.Module) -> bool:
    """This only chooses the layout of a stack. Its operators are right in any layout."""
    code = getattr(inspect.unwrap(type(module).forward), "__code__", None)
    uses_interface = code is not None and "ALL_ATTENTION_FUNCTIONS" in code.co_names
    return uses_interface or bool(alibi.forward_of(module))


def _layer(layer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Wrapping:
    call, scope = running.call, running.scope
    hidden = args[0] if args else kwargs.get("hidden_states")
    if not (call and isinstance(scope, ModelScope) and isinstance(hidden, Tensor)) or is_bypassed():
        return (yield args, kwargs)
    stack, index = vars(layer)["_seqsync_layer"]
    if stack is not None and (split := scope.layout(call, stack, hidden.shape)):
        call.operator = "the first layer"
        hidden = redistribute(wrap_whole(call, hidden), call, *split)
        args, kwargs = (
            ((hidden, *args[1:]), kwargs) if args else ((), kwargs | {"hidden_states": hidden})
        )
    with call.layer_stream(hidden.device, index):
        return (yield args, kwargs)


def _rotary(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Wrapping:
    """Splits the positions, so that a rank computes the sines and cosines of its tokens only."""
    call, scope = running.call, running.scope
    x, positions = (*args, kwargs.get("position_ids"), None)[:2] if args else (None, None)
    if (
        not (call and scope and isinstance(x, Tensor) and type(positions) is Tensor)
        or is_bypassed()
    ):
        return (yield args, kwargs)
    shape, first = x.shape[:2], positions.ndim - 2
    if first < 0 or positions.is_floating_point() or not (split := scope.expected(call, shape)):
        return (yield args, kwargs)
    (axes, placement), kind = split, str(getattr(module, "rope_type", ""))
    if positions.shape[first:] not in (shape, (1, shape[1])):
        return (yield args, kwargs)
    if placement.skips_padding and (
        "dynamic" in kind or "longrope" in kind
    ):  # they read every position
        return (yield args, kwargs)
    if 0 in axes and positions.shape[first] != shape[0]:  # the samples share their positions
        tokens = sum(placement.layout.counts) * shape.numel() // placement.total
        if call.has_hooks or tokens >= call.group.size * shape[1]:
            return (yield args, kwargs)
        positions = positions.expand(*positions.shape[:first], *shape)
    parts = redistribute(positions, call, tuple(first + axis for axis in axes), placement)
    if len(args) > 1:
        return (yield (x, parts, *args[2:]), kwargs)
    return (yield args, kwargs | {"position_ids": parts})
