"""Lets `del` free a watched model that is in no wrapper, as it does in the plain run.

    prompts = encoder(ids)
    del encoder                 # the script needs that memory at once

A watched module and seqsync's objects refer to each other, so its count of references never drops
to zero. Therefore seqsync refers only to a *twin*: a second object of the same class that shares
the module's `__dict__`. The module's methods and hooks still get the module itself. When that is
freed, Python's collector is run for the rest.
"""

from __future__ import annotations

import functools
import inspect
import weakref
from typing import Any

from torch import nn

from seqsync.torch._core.consistency import handshakes
from seqsync.torch._internals import compat
from seqsync.torch._split import phases
from seqsync.torch._split.model import watched


def twin_of(module: nn.Module) -> nn.Module:
    """Returns the object that seqsync watches in the place of `module`."""
    if hasattr(module, "__del__"):  # which would run twice
        return module
    twin = object.__new__(type(module))
    object.__setattr__(twin, "__dict__", vars(module))
    for name in "forward", "generate", compat.CALL_METHOD:
        if name not in vars(module) and inspect.isfunction(getattr(type(module), name, None)):
            method = functools.partial(call_original, weakref.ref(module), twin, name)
            vars(twin)[name] = functools.update_wrapper(method, getattr(twin, name), updated=())
    weakref.finalize(module, _free, weakref.ref(twin)).atexit = False
    return twin


@compat.never_begins_graph
def call_original(
    original: weakref.ref[nn.Module], twin: nn.Module, name: str, /, *args: Any, **kwargs: Any
) -> Any:
    """Calls a method of the script's module. The script may have kept only that method."""
    module = original()
    if module is None:
        module = twin
    return getattr(type(module), name)(module, *args, **kwargs)


def _free(reference: weakref.ref[nn.Module]) -> None:
    twin = reference()
    awaiting = watched.models_in(*phases.AWAITING_BACKWARD)
    if twin is None or any(model.module is twin for model in awaiting):
        return
    shared = vars(twin)  # The module holds it until this function has returned.
    object.__setattr__(twin, "__dict__", shared.copy())
    shared.clear()
    del twin
    handshakes.collect_garbage()
