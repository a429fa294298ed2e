"""The rule for `nn.MultiheadAttention`, which runs PyTorch's own code on sharded tensors.

That code adds the attention mask and the padding mask into [samples * heads, queries, keys] floats.
Both masks are whole, so every rank would build all of the sum. The rule therefore takes the
attention mask out of the arguments, and hands attention a deferred sum.
"""

from __future__ import annotations

import functools
import inspect
import types
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._sharded.attention import masks
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.operators import Kwargs, Op, rule
from seqsync.torch._sharded.rules.labels import start_split
from seqsync.torch._sharded.tensor import Sharded, defer, from_local, full_tensor, is_split


@rule("multi_head_attention_forward", "own")
def multi_head_attention(op: Op) -> object:
    """Runs the body of PyTorch's function, whose operators have rules.

    The function itself would hand sharded arguments straight back to this rule. So a copy runs, in
    which the test for tensor subclasses finds none.
    """
    original = F.multi_head_attention_forward
    namespace = {**original.__globals__, "has_torch_function": lambda _: False}
    names = inspect.getargs(original.__code__).args
    arguments = dict(zip(names, op.args, strict=False)) | op.kwargs

    mask = arguments["attn_mask"]
    if running.call and _merges_masks(arguments):
        if _can_defer(arguments):
            arguments.update(attn_mask=None, is_causal=False)
            attend = functools.partial(_attend_with_both, op.call, full_tensor(mask))
            namespace["scaled_dot_product_attention"] = attend
        else:  # each rank builds the sum for its own queries
            wrapped = mask if type(mask) is Sharded else from_local(op.call, mask)
            arguments["attn_mask"] = start_split(op.call, wrapped, [0])

    body = types.FunctionType(original.__code__, namespace, op.name, original.__defaults__)
    return body(**arguments)


def _merges_masks(arguments: Kwargs) -> bool:
    """Returns whether a padding mask meets a valid attention mask of [queries, keys]."""
    mask = arguments["attn_mask"]
    if type(mask) not in (Tensor, Sharded) or arguments["key_padding_mask"] is None:
        return False
    if mask.dtype != torch.bool and not mask.dtype.is_floating_point:
        return False
    return bool(mask.shape == arguments["query"].shape[:1] + arguments["key"].shape[:1])


def _can_defer(arguments: Kwargs) -> bool:
    """Returns whether the sum is a constant that goes to fused attention as it is."""
    if arguments["need_weights"] or arguments["add_zero_attn"]:
        return False
    if arguments["bias_k"] is not None or arguments["static_k"] is not None:
        return False
    both = arguments["attn_mask"], arguments["key_padding_mask"]
    return not any(is_split(mask) or mask.requires_grad for mask in both)


def _attend_with_both(
    call: SplitCall, mask: Tensor, q: Tensor, k: Tensor, v: Tensor, padding: Tensor, *options: Any
) -> Tensor:
    """`padding` is additive, and has the same [1, keys] for all heads of a sample."""
    padding = full_tensor(padding)[:, :1]
    shape = padding.shape[0], 1, *mask.shape
    template = masks.merge(mask[:0], padding)
    merged = defer(call, template, shape, lambda: masks.merge(mask, padding))
    keys = functools.partial(masks.keys_of_tensor, mask, mask.shape[-1], padding)
    merged.mask_info = masks.MaskInfo(keys, is_bool=False, copies=q.shape[1])
    return F.scaled_dot_product_attention(q, k, v, merged, *options)
