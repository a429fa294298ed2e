"""Limits the fragmentation of PyTorch's CUDA allocator by shards that change their size.

The allocator splits a cached block for a smaller tensor, but never joins two for a larger one. So
the largest shard so far gets new blocks for all its activations, beside the cached ones. Those
belong to the model, so rounding the sizes of seqsync's own buffers would not help.
"""

from __future__ import annotations

import os

import torch

from seqsync.torch._internals import compat

_CACHE_MIN = 1 << 30  # bytes; a smaller cache is not worth a wait for the GPU
_ADVICE = (
    " Shards change their size from batch to batch, which fragments the GPU's memory. Set "
    "PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True, and see docs/guide/long-sequences.md."
)


class LargestShard:
    """Empties the cache for each new record, of which n batches in random order have about ln n."""

    def __init__(self) -> None:
        self._tokens = 0

    def prepare_for(self, tokens: int) -> None:
        # Sampling may add a token in each call.
        if tokens <= self._tokens or not torch.is_grad_enabled() or compat.in_backward():
            return
        is_first = not self._tokens
        self._tokens = tokens
        if is_first or not torch.cuda.is_initialized() or _has_expandable_segments():
            return
        is_large = torch.cuda.memory_reserved() - torch.cuda.memory_allocated() >= _CACHE_MIN
        if is_large and not torch.cuda.is_current_stream_capturing():
            torch.cuda.empty_cache()


def with_advice(message: str) -> str:
    """Adds the remedy for fragmentation to an error of the CUDA allocator."""
    if "CUDA out of memory" not in message or _ADVICE in message or _has_expandable_segments():
        return message
    return message + _ADVICE


def _has_expandable_segments() -> bool:
    variables = "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF"
    return any("expandable_segments:True" in os.environ.get(name, "") for name in variables)
