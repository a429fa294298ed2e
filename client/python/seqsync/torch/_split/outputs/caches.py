"""Stands in for a KV cache that the script has not asked for.

transformers returns the K/V of all layers by default, which training and validation never read.
But a script may decode from the cache of an offered call. That call is then repeated whole.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from typing import Any

from seqsync.errors import UnsupportedError
from seqsync.torch import pickles
from seqsync.torch._internals import compat
from seqsync.torch._models.no_cache import NoCache

_INSTANCE_ATTRIBUTES = """layers key_cache value_cache conv_states ssm_states is_updated
    self_attention_cache cross_attention_cache""".split()


class _NoCacheError(UnsupportedError, AttributeError):
    """Refuses a read of a dropped KV cache. As an `AttributeError`, it lets `hasattr` work."""

    def __init__(self, *_: object) -> None:
        super().__init__("a split call keeps its past_key_values only if it gets use_cache=True")


@pickles.named("UnaskedCache")
class UnaskedCache:
    """Becomes the cache that `compute` returns at its first use, or without that refuses it."""

    compute: Callable[[], object] | None = None  # an object that 0.6 has pickled has no attributes

    def __init__(self, compute: Callable[[], object] | None) -> None:
        self.compute = compute

    def become_cache(self) -> Any:
        if self.compute is None:
            raise _NoCacheError
        cache: Any = self.compute()
        self.__dict__ = vars(cache)
        self.__class__ = type(cache)
        return self

    def __getattr__(self, name: str) -> Any:
        # Frameworks ask each output for attributes such as `dtype`, which must not compute it.
        is_of_cache = name in _INSTANCE_ATTRIBUTES or hasattr(_cache_class("DynamicCache"), name)
        if not is_of_cache or name.startswith("__"):
            raise _NoCacheError
        return getattr(self.become_cache(), name)

    def __getitem__(self, index: object) -> Any:
        return self.become_cache()[index]

    def __iter__(self) -> Any:
        return iter(self.become_cache())

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        return len(self.become_cache())

    def __reduce_ex__(self, protocol: Any) -> Any:
        if self.compute is None:
            return UnaskedCache, (None,)
        return self.become_cache().__reduce_ex__(protocol)


def unasked(result: object) -> list[UnaskedCache]:
    return [x for x in compat.tree_leaves(result) if type(x) is UnaskedCache]


def complete(arguments: Iterable[object]) -> None:
    """Computes the caches among the `arguments` of a call, before the model tests their class."""
    for x in arguments:
        if type(x) is UnaskedCache:
            x.become_cache()


def is_cache(value: object) -> bool:
    """Returns whether `value` is a cache, or what a split call returns in the place of one."""
    return isinstance(value, (_cache_class("Cache"), NoCache))


def _cache_class(name: str) -> Any:
    return getattr(sys.modules.get("transformers.cache_utils"), name, ())
