"""The options of `parallelize` that trade memory against time."""

from __future__ import annotations

import dataclasses

from seqsync.errors import Error
from seqsync.torch._core.context import Context


@dataclasses.dataclass(frozen=True)
class MemoryOptions:
    """Creating it checks the values, so that an error comes before any rank communicates."""

    keep_attention: bool = False
    tile_tokens: int | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.keep_attention, bool):
            raise Error(f"keep_attention is {self.keep_attention!r}; it must be True or False")
        tokens = self.tile_tokens
        if tokens is not None and (type(tokens) is not int or tokens < 1):
            raise Error(f"tile_tokens is {tokens!r}; it must be None or an int of at least 1")

    def apply(self, context: Context) -> None:
        context.runtime.keeps_attention = self.keep_attention
        context.runtime.tile_tokens = self.tile_tokens
