"""Finds a training call whose arguments outweigh what a turn would save.

    model(chunk, kv_cache=cache)    # a turn would split the chunk, and copy the whole cache

Both routes give the same result. In doubt, the call gets a turn, which shows what that saves.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from torch import Tensor, nn

from seqsync._messages import format_size
from seqsync.torch._core import containers
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.call.cost import TOKEN_ELEMENTS
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.prediction import room
from seqsync.torch._split.prediction.demand import (
    FEATURE_BYTES,
    LOGIT_BYTES,
    SCORE_BYTES,
    Demand,
    layers_of,
)
from seqsync.torch._split.prediction.limits import attention_kernels, count_trained

_LEAST_BYTES = 32 << 20
_CACHE_COPIES = 3  # for the turn, for a replay, and for the model's writes on their way back
_HEAD_SIZE = 128  # if a cache has no axis of heads
_NEAR = 1.5  # times the inputs of the measured turn, up to which its saving is scaled


def outweigh(model: WatchedModel, module: nn.Module, inputs: Inputs, demand: Demand | None) -> bool:
    """Returns whether the arguments are expected to raise the peak of a turn like `demand`'s."""
    tensors = tensors_of(inputs)
    nbytes = _bytes_of(tensors.values())
    limits = model.short_calls.limits(module, True)
    if nbytes < _LEAST_BYTES or limits.exceeds_estimate:
        return False
    is_unfrozen = count_trained(model.module) > limits.trained_weights  # and so it saves more now
    saving = _measured_saving(demand, tensors) if demand and not is_unfrozen else math.inf
    return nbytes >= saving or _has_large_cache(model, module, inputs, saving)


def largest(inputs: Inputs) -> str:
    """Names the largest argument and its size."""
    size, name = max((_bytes_of(tensors_of([x]).values()), name) for name, x in inputs.items())
    return f"{name} has {format_size(size)}"


def _measured_saving(demand: Demand, tensors: dict[str, Tensor]) -> float:
    """Returns the most bytes that a turn may save, or infinity if `demand` is not like it."""
    sizes = {name: x.numel() for name, x in tensors.items() if x.numel()}
    measured = demand.shape.sizes
    if demand.footprint.is_partial or sizes.keys() - measured.keys():
        return math.inf
    growth = max(size / measured[name].elements for name, size in sizes.items())
    if growth > _NEAR:
        return math.inf
    return max(growth, 1) ** 2 * demand.footprint.peak().in_one_process


def _has_large_cache(model: WatchedModel, module: nn.Module, inputs: Inputs, saving: float) -> bool:
    """Estimates for a transformer without checkpoints, since even one turn may not fit."""
    limits = model.short_calls.limits(module, True)
    ranks = model.run.size()
    layers = max(len(layers_of(module)), 1)
    caches = {name: x for name, x in inputs.items() if _is_state_of_layers(x, layers)}
    others = tensors_of({name: x for name, x in inputs.items() if name not in caches})
    if not (caches and others) or "eager" in attention_kernels(module):  # which stores scores
        return False
    tokens = max(map(_tokens_in, others.values()))
    classes = max((x.out_features for x in module.modules() if isinstance(x, nn.Linear)), default=0)
    of_token = layers * limits.transformer.width * FEATURE_BYTES + classes * LOGIT_BYTES
    if would_gain(tokens * of_token, caches, ranks):
        return False
    if math.isfinite(saving):
        return not would_gain(saving, caches, ranks)
    is_unmeasured = limits.exceeds_estimate is None and not model.run.is_auto
    return not (is_unmeasured and _scores_may_need_turn(caches, tokens, ranks))


def _scores_may_need_turn(caches: Inputs, tokens: float, ranks: int) -> bool:
    """Returns whether the call would fit only in a turn, if the model stores attention scores.

    Nothing shows before its first call whether it does, or whether it checkpoints its layers.
    """
    tensors = [x for x in tensors_of(caches).values() if x.ndim > 2 and x.numel()]
    if not tensors:
        return False
    free = room.free_bytes(tensors[0].device)
    in_turn = free - _CACHE_COPIES * _bytes_of(tensors)
    scores = [tokens * x.numel() / len(x) / min(x.shape[-1], _HEAD_SIZE) for x in tensors]
    of_one_layer = max(scores)
    of_all_layers = sum(scores) / 2  # Half of the tensors are keys.
    return any(
        count * SCORE_BYTES > free and count * tensors[0].itemsize / ranks < in_turn
        for count in (of_one_layer, of_all_layers)
    )


def would_gain(activations: float, copied: Inputs, ranks: int) -> bool:
    """Returns whether a turn saves more of these bytes than it needs for `copied` arguments."""
    return activations * (1 - 1 / ranks) >= _CACHE_COPIES * _bytes_of(tensors_of(copied).values())


def _is_state_of_layers(x: object, layers: int) -> bool:
    """A list of tensors may be one of samples, but keys and values come in pairs."""
    if isinstance(x, list | tuple) and len(x) >= layers > 1:
        shapes = [[y.shape for y in tensors_of([entry]).values()] for entry in x]
        if all(len(set(each)) < len(each) for each in shapes):
            return True
    return containers.is_kv_cache(x)


def _tokens_in(x: Tensor) -> float:
    if x.ndim < 3:
        return x.numel()
    if x.ndim == 3:  # Its features come before or after the tokens.
        return len(x) * max(x.shape[1:])
    return x.numel() / TOKEN_ELEMENTS


def _bytes_of(tensors: Iterable[Tensor]) -> int:
    return sum(x.numel() * x.itemsize for x in tensors)
