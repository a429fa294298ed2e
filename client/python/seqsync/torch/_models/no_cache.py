"""Stands for the KV cache that a split call does not build."""

from __future__ import annotations

from typing import NoReturn

from seqsync.errors import UnsupportedError
from seqsync.torch import pickles


@pickles.named("NoCache")
class NoCache:
    """Stands where a split call would return its KV cache, so that a use gives a clear error."""

    def __getattr__(self, name: str) -> NoReturn:
        if name in ("update", "get_seq_length", "layers"):
            raise no_cache_error()
        raise AttributeError(name)


def no_cache_error() -> UnsupportedError:
    return UnsupportedError("a split call has no KV cache; pass use_cache=True to get one")
