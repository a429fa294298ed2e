"""Imports `seqsync.torch` with small caches, whose bounds a tiny model passes in its first steps.

At their real bounds, the largest caches would still be filling at the end of the run, which
cannot be told from a leak. A cache without a bound stays as it is, and so shows as growth.
"""

import functools
import importlib
import sys
from unittest import mock

LRU_ENTRIES = 64
# The other caches that grow with the number of shapes.
BOUNDS = {
    "_plan.tables.BYTES_MAX": 128 << 10,
    "_sharded.semantics.geometry._CACHED": 16,
    "_sharded.compiled.graph._CACHED": 8,
    "_transport.log._SUCCESSORS_MAX": 64,
}

_lru_cache = functools.lru_cache


def _small_lru_cache(maxsize=128, typed=False):
    if not isinstance(maxsize, int):  # None, or the function itself
        return _lru_cache(maxsize, typed)

    def decorate(function):
        is_ours = str(getattr(function, "__module__", "")).startswith("seqsync")
        return _lru_cache(min(maxsize, LRU_ENTRIES) if is_ours else maxsize, typed)(function)

    return decorate


if "seqsync.torch" in sys.modules:
    raise RuntimeError("seqsync.torch was imported before its bounds could be lowered")
with mock.patch.object(functools, "lru_cache", _small_lru_cache):
    importlib.import_module("seqsync.torch")
for name, bound in BOUNDS.items():
    mock.patch(f"seqsync.torch.{name}", bound).start()  # which raises if the name has gone
