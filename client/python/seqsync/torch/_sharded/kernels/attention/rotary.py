"""Entries for FlashAttention's rotary embedding.

The kernel takes a token's position from its row. So each rank passes its tokens as one sequence,
with tables of cosines and sines that have the rows of just these tokens. Nothing moves.
"""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._sharded.kernels.pattern import KernelCall, Operand
from seqsync.torch._sharded.kernels.run import begin_split, wrap_results
from seqsync.torch._sharded.kernels.split import choose_split, local_part
from seqsync.torch._sharded.kernels.table import entry
from seqsync.torch._sharded.tensor import full_tensor

_TABLES = "cos", "sin", "cos_k", "sin_k"


def _rotate(name: str, kernel: KernelCall) -> object:
    """Runs a kernel that rotates its argument `name`."""
    call = kernel.op.call
    arguments = kernel.arguments
    begin_split(kernel)
    split = choose_split(kernel, "it has only one token")

    positions = _positions(arguments[name], arguments)
    token_labels = kernel.first.labels[: positions.ndim]
    rows = local_part(call, Operand(positions, token_labels), split).flatten()
    changes: dict[str, object] = {"seqlen_offsets": 0}
    for table in _TABLES:
        if table in kernel.operands:
            changes[table] = full_tensor(arguments[table])[rows]
    if "cu_seqlens" in kernel.operands:
        changes.update(cu_seqlens=None, max_seqlen=None)

    is_in_place = arguments.get("inplace", True)
    local = local_part(call, kernel.first, split)
    sequence = local.flatten(0, positions.ndim - 1)[None]
    changes[name] = sequence.clone() if is_in_place else sequence
    result = wrap_results(kernel, split, kernel.run(**changes).reshape(local.shape))
    if is_in_place:  # autograd does not see the kernel's write either
        arguments[name].data.copy_(result.detach())
    return result


def _positions(x: Tensor, arguments: dict[str, Any]) -> Tensor:
    """Returns the position of each token, as [samples, tokens], or as [tokens] if packed."""
    offsets = full_tensor(arguments["seqlen_offsets"])
    bounds = full_tensor(arguments.get("cu_seqlens"))
    if bounds is None:
        samples, tokens, *_ = x.shape
        start = offsets[:, None] if isinstance(offsets, Tensor) else offsets
        return torch.arange(tokens, device=x.device).add(start).expand(samples, -1)
    row = torch.arange(len(x), device=x.device)
    document = torch.searchsorted(bounds[1:-1], row, right=True)
    positions: Tensor = row + (offsets - bounds[:-1])[document]
    return positions.where(row < bounds[-1], 0)  # the kernel leaves later rows undefined


def _entry(function: str, name: str, term: str) -> None:
    pattern = f"""{name}:{term} cos:** sin:** cos_k:** sin_k:** seqlen_offsets:* cu_seqlens:*
        -> {term} | interleaved inplace seqlen_offsets max_seqlen num_heads_q"""
    entry(f"rotary.{function}", pattern, functools.partial(_rotate, name))


_entry("ApplyRotaryEmb", "x", "...**")
_entry("ApplyRotaryEmbKV_", "kv", "bt***")
_entry("ApplyRotaryEmbQKV_", "qkv", "bt***")
_entry("ApplyRotaryEmbQKV_", "qkv", "bt**")  # with grouped heads
