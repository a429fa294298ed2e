"""Reads padding, documents and windows from the mask function of a transformers model."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._compat import has_version
from seqsync.torch._plan.mask import TOKENS_MAX, Mask

Predicate = Callable[[Tensor, Tensor, Tensor, Tensor], Tensor]  # batch, head, query, key


@dataclass(frozen=True, eq=False)
class Described:
    """Takes the place of the mask tensor on its way through the model."""

    mask: Mask
    valid: Tensor  # [batch, tokens]: not padding
    lengths: list[int]  # of the documents, row after row

    def to(self, *_: object) -> Described:
        """MPT converts its mask to bool."""
        return self


def describe(predicate: Predicate, valid: Tensor, window: int | None) -> Described | None:
    """The mask that `predicate` stands for, or None if it is not one that seqsync computes.

    A guess from neighbouring tokens is tested for every query: at both edges of its keys, just
    outside them, and at keys spread over the row. The cost is linear in the number of tokens.
    """
    # Predicates that need vmap need PyTorch 2.6 too. That of 2.4 fails under saved tensor hooks.
    each = torch.vmap(predicate) if has_version("torch", "2.6") else predicate
    row, column = valid.nonzero(as_tuple=True)
    token = torch.arange(len(row), device=valid.device)
    head = torch.zeros_like(token)

    def sees(key: Tensor) -> Tensor:
        """For each token, whether it sees the token `key`."""
        inside = (key >= 0) & (key < len(token))
        key = key.clamp(0, len(token) - 1)
        seen = torch.as_tensor(each(row, head, column, column[key]))
        return seen.bool() & inside & (row[key] == row)

    if len(token) == 0:
        raise UnsupportedError("the batch has only padding; leave it out")
    starts = ~sees(token - 1)
    if window == 1:  # then no token sees the one before it
        return None
    first = starts.nonzero()[:, 0]
    lengths = first.diff(append=first.new_tensor([len(token)]))
    begin = first.repeat_interleave(lengths)
    end = begin + lengths.repeat_interleave(lengths)
    zero = head[:1]
    both_ways = bool(sees(token + 1).any()) or (
        valid.shape[1] > 1 and bool(each(zero, zero, zero, zero + 1))
    )
    left = TOKENS_MAX if window is None else window - (not both_ways)
    right = left if both_ways else 0
    low, high = torch.maximum(begin, token - left), torch.minimum(end - 1, token + right)
    spread = [(token * 7919 + i * len(token) // 8) % len(token) for i in range(8)]
    inner = [low + (high - low) * i // 4 for i in range(5)]
    for key in (low - 1, high + 1, token, *inner, *spread):
        if not torch.equal(sees(key), (low <= key) & (key <= high)):
            return None
    plain = Mask.full() if both_ways else Mask.causal()
    mask = plain if window is None else Mask.window(left, right)
    return Described(mask, valid.cpu(), lengths.tolist())
