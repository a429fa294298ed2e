"""The options of one attention call, and their arithmetic in PyTorch operations."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

_LOW_32 = 0xFFFFFFFF


# The backward pass of a kernel call, which returns its share of dq, dk and dv. It takes the rows
# [q, output, log-sum-exp, gradient of the output], which are over all keys, and the call's k and v.
Backward = Callable[[list[Tensor], Tensor, Tensor], Sequence[Tensor]]


class Partial(NamedTuple):
    """The result of a kernel call, over the keys of that call."""

    out: Tensor
    lse: Tensor
    backward: Backward


@dataclass(frozen=True)
class Options:
    scale: float
    dropout: float = 0
    seed: int = 0
    softcap: float = 0
    alibi_slopes: Tensor | None = None  # float32, on the host
    flash_varlen: Callable[..., Any] | None = None  # the script's `flash_attn_varlen_func`
    deterministic: bool = False  # for that function

    @property
    def features(self) -> tuple[bool, ...]:
        """Which of the options that fused kernels lack are used."""
        return bool(self.dropout), bool(self.softcap), self.alibi_slopes is not None

    @property
    def is_plain(self) -> bool:
        return not any(self.features)

    def logits(
        self, scores: Tensor, queries: Tensor, keys: Tensor
    ) -> tuple[Tensor, Tensor | float]:
        """The logits for Q K^T, [heads, queries, keys], and their derivative by it.

        `queries` and `keys` are global indices.
        """
        logits = scores * self.scale
        slope: Tensor | float = self.scale
        if self.softcap:
            capped = torch.tanh(logits / self.softcap)
            logits = capped * self.softcap
            slope = (1 - capped * capped) * self.scale
        if self.alibi_slopes is not None:
            distance = (queries[:, None] - keys).abs()
            logits = logits - self.alibi_slopes.to(logits)[:, None, None] * distance
        return logits, slope

    def keep(self, heads: int, queries: Tensor, keys: Tensor) -> Tensor | float:
        """The factor by which dropout scales each weight: the mask of seqsync/attention.h."""
        dropout = ctypes.c_float(self.dropout).value
        if dropout in (0, 1):
            return 1 - dropout
        head = torch.arange(heads, device=queries.device)[:, None]
        row = _mix(_mix(self.seed, head), queries).unsqueeze(2)
        x = (row + keys * 0x9E3779B9) & _LOW_32
        x = ((x ^ (x >> 16)) * 0x85EBCA6B + (row >> 32)) & _LOW_32
        x = ((x ^ (x >> 13)) * 0xC2B2AE35) & _LOW_32
        return ((x >> 8) >= math.floor(dropout * 2**24)) / (1 - dropout)


def _mix(state: Tensor | int, index: Tensor) -> Tensor:
    """SplitMix64 in int64, whose products wrap around as unsigned ones do."""

    def fold(z: Tensor, bits: int) -> Tensor:
        return z ^ ((z >> bits) & ((1 << 64 - bits) - 1))

    z = (index + 1) * (0x9E3779B97F4A7C15 - 2**64) + state
    z = fold(z, 30) * (0xBF58476D1CE4E5B9 - 2**64)
    return fold(fold(z, 27) * (0x94D049BB133111EB - 2**64), 31)
