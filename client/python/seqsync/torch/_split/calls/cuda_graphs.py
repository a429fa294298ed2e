"""Turns Inductor's CUDA graphs off inside the calls of a model that takes turns.

A CUDA graph overwrites its outputs at its next run, and the next turn runs it while an earlier
owner still needs those. The sizes of the shards also change with each batch.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from typing import Any

import torch

from seqsync import _patches
from seqsync.torch._internals import compat
from seqsync.torch._split import phases
from seqsync.torch._split.model.watched import WatchedModel


@functools.cache
def install() -> None:
    """Patches the backend of `torch.compile` for the rest of the process."""
    _patches.cuda_graphs.wrap(_compile)


def _compile(original: Callable[..., Any], backend: Any, *args: Any, **kwargs: Any) -> Any:
    option = "triton.cudagraphs"
    if backend.config.get(option, compat.has_cuda_graphs_by_default()) and not _are_allowed():
        backend = copy.copy(backend)
        backend.config = backend.config | {option: False}
    return original(backend, *args, **kwargs)


def _are_allowed() -> bool:
    """Returns whether the graph that is being compiled never runs in a turn."""
    call = phases.of_thread(*phases.PASSES)
    if call is None and torch.is_grad_enabled():  # a short call may later run beside turns
        call = phases.of_thread(phases.Phase.WHOLE)
    model = call and call.model
    if not (isinstance(model, WatchedModel) and model.adapter):
        return True
    model.run.report(f"compiles {type(model.module).__name__} without CUDA graphs")
    return False
