"""Frees a watched model that the script has dropped, before the script needs its memory.

    del model
    torch.cuda.empty_cache()        # in the plain run, the weights are gone by now

A module and its wrappers refer to each other, so only Python's collector can free them, and that
may not run for hours. A collection is too slow for a script that empties the cache in every step.
So it runs only if a model has a number of references that it has not had at such a line before.
If that misses a model, its memory stays in use until the next collection.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable

from seqsync import _patches
from seqsync._patching import calling_first
from seqsync.torch._core.consistency import handshakes
from seqsync.torch._split import phases
from seqsync.torch._split.model import watched
from seqsync.torch._split.model.watched import WatchedModel

_ALL_PHASES = tuple(phases.Phase)
_COLLECTIONS_MAX = 32  # for each model

_seen: weakref.WeakKeyDictionary[WatchedModel, set[tuple[int, ...]]] = weakref.WeakKeyDictionary()


@functools.cache
def install() -> None:
    """Watches for the lines that free memory or build a model, for the rest of the process."""
    _patches.memory_release.wrap(calling_first(_collect), _free_memory)
    _patches.new_modules(lambda _: _collect())


def _free_memory(original: Callable[..., object], *args: object) -> object:
    result = original(*args)  # in which accelerate lets go of its models
    _collect()
    return result


def _collect() -> None:
    if phases.is_background_thread() or phases.of_thread(*_ALL_PHASES) or phases.is_in_backward():
        return
    if any(list(map(_has_new_count, watched.models()))):
        handshakes.collect_garbage()


def _has_new_count(model: WatchedModel) -> bool:
    counts = tuple(map(sys.getrefcount, (model.module, *model.wrappers)))
    seen = _seen.setdefault(model, set())
    if counts in seen or len(seen) >= _COLLECTIONS_MAX or model.adapter is None:
        return False
    seen.add(counts)
    return True
