"""The attention modules of BLOOM and MPT, which use ALiBi and not the AttentionInterface.

They compute their tokens-by-tokens scores inline, so there is no attention function to replace.
In a split call, `forward` stands for the whole method:

    qkv = module.query_key_value(hidden)
    output = attend(query, key, value, alibi_slopes=slopes)    # in place of scores + bias
    return residual + module.dense(output)

The module's method runs instead if its code or its bias is not the library's.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from seqsync._patching import patched
from seqsync.errors import UnsupportedError
from seqsync.torch import pickles
from seqsync.torch._internals.compat import (
    CALL_METHOD,
    hooks_of,
    in_backward,
    uncompiled,
    unrecorded,
)
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.transformers import padding, script_code, sources
from seqsync.torch._models.transformers.attention_functions import has_holes
from seqsync.torch._models.transformers.scope import ModelScope
from seqsync.torch._models.wrap import follow_class
from seqsync.torch._sharded.attention.masks import Keys, MaskInfo
from seqsync.torch._sharded.call import SplitCall, is_bypassed, running
from seqsync.torch._sharded.reporting import attention_memory
from seqsync.torch._sharded.reporting.observer import observe
from seqsync.torch._sharded.rules.planned_attention import attend
from seqsync.torch._sharded.tensor import Sharded, full_tensor

if TYPE_CHECKING:
    from transformers.models.bloom.modeling_bloom import BloomAttention
    from transformers.models.mpt.modeling_mpt import MptAttention

_Attend = Callable[..., Tensor | None]  # `attend`, bound to a call and to the keys
_Result = tuple[Tensor, None]  # the output, and no attention weights


def _merge_heads(output: Tensor) -> Tensor:
    return output.transpose(1, 2).flatten(2)


def _bloom_bias_builder(module: BloomAttention) -> Callable[..., Tensor]:
    """Returns the present `build_alibi_tensor`, which the script may have patched."""
    builder: Callable[..., Tensor] = sys.modules[type(module).__module__].build_alibi_tensor
    return builder


def _bloom(
    attend: _Attend, module: BloomAttention, qkv: Tensor, residual: Tensor, **_: object
) -> _Result | None:
    heads = module.num_heads
    build_bias = _bloom_bias_builder(module)
    output = attend(
        *qkv.unflatten(2, (heads, 3, -1)).transpose(1, 2).unbind(3),
        scale=module.inv_norm_factor,
        dropout=module.attention_dropout.p if module.training else 0,
        # The bias at position 1 is the slope.
        alibi_slopes=build_bias(torch.ones(1, 2), heads, torch.float32)[:, 0, 1],
    )
    if output is None:
        return None
    if module.pretraining_tp > 1 and module.slow_but_exact:  # which leaves out the bias
        output = F.linear(_merge_heads(output), module.dense.weight)
    else:
        output = cast(Tensor, module.dense(_merge_heads(output)))
    return residual + F.dropout(output, module.hidden_dropout, module.training), None


def _mpt(
    attend: _Attend, module: MptAttention, qkv: Tensor, *, position_bias: Tensor, **_: object
) -> _Result | None:
    if module.clip_qkv:
        qkv = qkv.clamp(-module.clip_qkv, module.clip_qkv)
    output = attend(
        *qkv.unflatten(2, (3, module.n_heads, -1)).permute(2, 0, 3, 1, 4),
        scale=module.softmax_scale,
        dropout=module.attn_dropout_p if module.training else 0,
        # The biases of neighbouring positions differ by the slope.
        alibi_slopes=position_bias[:, 0, -2:].diff()[:, 0].expand(module.n_heads),
    )
    if output is None:
        return None
    return module.out_proj(_merge_heads(output)), None


@unrecorded
def _fits_bloom(call: SplitCall, module: BloomAttention, valid: Tensor, options: Inputs) -> bool:
    """Returns whether the code and the bias are BLOOM's, and nothing else sees the weights."""
    build_bias = _bloom_bias_builder(module)
    dropout = module.attention_dropout
    if type(dropout) is not nn.Dropout or options.get("head_mask") is not None:
        return False
    if padding.groups_run_in_lockstep(call, module):  # a group without a plan calls `dropout`
        return False
    if script_code.in_forward(call, module, dropout):
        return False
    if script_code.in_shared_functions(call, build_bias):
        return False
    if call.has_hooks and _is_hooked_on_any_rank(call, dropout):  # it sees the attention weights
        return False
    if call.is_ordered and hooks_of(dropout):
        return False
    bias = full_tensor(options.get("alibi"))
    if bias is None or bias.requires_grad:
        return False
    expected = build_bias(valid.to(bias.device).long(), module.num_heads, bias.dtype)
    return torch.equal(bias, expected)


def _is_hooked_on_any_rank(call: SplitCall, module: nn.Module) -> bool:
    """Returns the same answer on all ranks. Collective, once for each call and module."""
    counts = call.memo(("hooks", id(module)), lambda: call.group.numbers(len(hooks_of(module))))
    return any(count for (count,) in counts)


@unrecorded
def _fits_mpt(call: SplitCall, module: MptAttention, valid: Tensor, options: Inputs) -> bool:
    """Returns whether the code is MPT's, and the bias is a fixed slope times the distance."""
    bias = full_tensor(options.get("position_bias"))
    if bias is None or bias.requires_grad or bias.shape[1] != 1:
        return False
    if script_code.in_forward(call, module):
        return False
    distances = torch.arange(1 - bias.shape[2], 1, device=bias.device)
    slopes = bias[..., -2:].diff()
    return torch.equal(bias, slopes * distances)


class _Replacement(NamedTuple):
    """How planned attention replaces the forward method of one class."""

    model: str
    projection: str  # the child that computes queries, keys and values
    fits: Callable[..., bool]  # whether the module's code and its bias are the library's
    forward: Callable[..., _Result | None]  # what follows the projection; None if it has no plan


_BLOOM = _Replacement("bloom", "query_key_value", _fits_bloom, _bloom)
_MPT = _Replacement("mpt", "Wqkv", _fits_mpt, _mpt)
_REPLACEMENTS = {
    "transformers.models.bloom.modeling_bloom.BloomAttention": _BLOOM,
    "transformers.models.mpt.modeling_mpt.MptAttention": _MPT,
}


def replacement_for(module: nn.Module) -> _Replacement | None:
    """Returns the replacement for the forward method of `module`, if there is one."""
    return _REPLACEMENTS.get(f"{type(module).__module__}.{type(module).__name__}")


def prepare(module: nn.Module) -> None:
    """Installs `forward` on such a module, unless its method is already replaced."""
    if replacement_for(module) and "forward" not in vars(module):
        follow_class(module)
        module.forward = functools.partial(forward, module, module.forward)


@pickles.named("alibi_forward")
@uncompiled
def forward(
    module: nn.Module, original: Callable[..., object], /, *args: object, **kwargs: object
) -> object:
    """Runs `module` with planned attention, or else `original`."""
    call = running.call
    if call is None or not args:
        return original(*args, **kwargs)
    keys = _keys(call, _mask_info(call, module, kwargs.get("attention_mask")))
    replacement = replacement_for(module)
    if keys is None or replacement is None:
        return original(*args, **kwargs)
    cls = type(module)
    has_known_source = sources.is_copy(cls.forward, replacement.model, f"{cls.__name__}.forward")
    if not has_known_source or not replacement.fits(call, module, keys.valid, kwargs):
        return original(*args, **kwargs)

    hidden, *others = args
    projection = getattr(module, replacement.projection)
    qkv = projection(hidden)
    planned = functools.partial(_attend, call, keys)
    if result := replacement.forward(planned, module, qkv, *others, **kwargs):
        return result
    with patched(projection, CALL_METHOD, lambda _: qkv):  # it and its hooks must not run twice
        return original(*args, **kwargs)


def _attend(
    call: SplitCall, keys: Keys, q: Tensor, k: Tensor, v: Tensor, **options: Any
) -> Tensor | None:
    """Runs planned attention, and tells `explain` that the module itself stores its weights."""

    def planned() -> Tensor | None:
        if Sharded.leader:
            return Sharded.leader.attend((q, k, v), keys, False, False, options)
        return attend(call, q, k, v, keys, **options)

    return observe(
        "attention",
        (q, k, v),
        planned,
        lambda _: attention_memory.of_eager(q, k, v, options["dropout"], upcasts=True),
    )


def _mask_info(call: SplitCall, module: nn.Module, mask: object) -> MaskInfo | None:
    """Returns the description of a deferred `mask`, as the module's forward pass has found it.

    Later code may have built the mask, but a checkpoint's recomputation must take the same route.
    """
    if type(mask) is not Sharded:
        return None
    key = "mask of ALiBi", id(module), id(mask)
    first = call.memo(key, lambda: (weakref.ref(mask), mask.mask_info, mask.compute))
    reference, mask_info, build = first
    if mask.mask_info or not (build and in_backward() and reference() is mask):
        return mask.mask_info
    if not unrecorded(torch.equal)(full_tensor(mask), build()):
        raise UnsupportedError(
            f"the attention mask of {type(module).__name__} has changed in place since that layer "
            "ran, and a checkpoint would read it again; change a clone of the mask"
        )
    return mask_info


def _keys(call: SplitCall, mask_info: MaskInfo | None) -> Keys | None:
    """Returns the keys of each query, if the running model and its mask allow planning."""
    scope = running.scope
    if not isinstance(scope, ModelScope) or scope.shared.needs_weights:
        return None
    if scope.shared.fills_cache:  # which only the module's own code updates
        return None
    if mask_info is None or is_bypassed():
        return None
    keys = mask_info.keys()
    if keys is None:
        return None
    # The models count padding between tokens as distance in their own ways.
    if call.memo(("holes", keys), lambda: has_holes(keys.valid)):
        return None
    return keys
