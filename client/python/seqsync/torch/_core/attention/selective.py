"""Asks the policy of a selective checkpoint whether it saves attention.

The policy does not see the kernels that seqsync calls, since their number depends on the rank and
the plan. It is asked about the operator that one process would call instead. The operands have the
shapes of the whole batch, so that all ranks get one answer, but no values.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._core.attention.kept_kernels import FLASH_OPERATORS
from seqsync.torch._core.attention.script import ScriptAttention, Sdpa
from seqsync.torch._internals import compat
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan.mask import Mask
from seqsync.torch._plan.shapes import Batch, Layer


class _Call(NamedTuple):
    operator: Any
    args: tuple[object, ...]
    results: tuple[Tensor, Tensor]  # the output and the log-sum-exp


def saves_attention(
    script: ScriptAttention | None,
    batch: Batch,
    layer: Layer,
    options: Options,
    device: torch.device,
) -> bool:
    """Returns whether a selective checkpoint around this call would save it in one process."""
    policies = compat.selective_policies()
    if not policies or script is None:
        return False
    calls = _calls_of_one_process(script, batch, layer, options, device)
    return any(compat.policy_saves(policy, *call) for policy in policies for call in calls)


@compat.unrecorded
def _calls_of_one_process(
    script: ScriptAttention, batch: Batch, layer: Layer, options: Options, device: torch.device
) -> list[_Call]:
    """Returns none for a function without a fused operator, and all that FlashAttention has."""
    tokens = max(batch.lengths)

    def example(heads: int, width: int, dtype: torch.dtype = layer.dtype) -> Tensor:
        row = torch.empty(1, 1, 1, width, dtype=dtype, device=device)
        return row.expand(len(batch.lengths), heads, tokens, width)

    # With a dense mask, scripts repeat the K/V heads, since no GPU kernel takes both.
    kv_heads = layer.heads if script.has_dense_mask else layer.kv_heads
    q = example(layer.heads, layer.dim)
    k = example(kv_heads, layer.dim)
    v = example(kv_heads, layer.value_dim)
    out = example(layer.heads, layer.value_dim)
    lse = example(layer.heads, 1, torch.float32)[..., 0]

    if script.is_flash:
        operands = tuple(x.transpose(1, 2) for x in (q, k, v))
        operators = filter(None, map(_registered, FLASH_OPERATORS))
        return [_Call(operator, operands, (out.transpose(1, 2), lse)) for operator in operators]
    if not isinstance(script, Sdpa):
        return []
    mask = example(1, tokens) if script.has_dense_mask else None
    is_causal = mask is None and (layer.mask or batch.masks[0]) != Mask.full()
    kernel = compat.sdpa_kernel_call(q, k, v, mask, options.dropout, is_causal)
    return [_Call(*kernel, (out, lse))] if kernel else []


def _registered(qualified_name: str) -> Any:
    """Returns the operator, or None if its library has not been imported."""
    namespace, name = qualified_name.split("::")
    packet = getattr(getattr(torch.ops, namespace), name, None)
    return None if packet is None else packet.default
