"""Describes a watched model as the script has wrapped it. Its other parts build on this."""

from __future__ import annotations

import functools
import weakref
from typing import Any, Protocol

from torch import nn

from seqsync._session import Session
from seqsync.torch._core.averaging import experts, owners
from seqsync.torch._core.runtime import Runtime
from seqsync.torch._models.batch_loop.adapter import TurnAdapter
from seqsync.torch._models.module_tree import is_trainable
from seqsync.torch._split.backward.reducers import Reducer


class VariableState(Protocol):
    """Gives a model the settings of SEQSYNC_SPLIT, and takes its reports."""

    has_started: bool  # some model has begun to take turns
    has_full_graphs: bool  # the script has used `torch.compile(fullgraph=True)`

    def size(self) -> int:
        """Returns the number of ranks in a group."""

    def threshold(self) -> int | None:
        """Returns the most tokens that fit whole, if the user has said that."""

    def calls(self) -> str:
        """Returns the value of SEQSYNC_SPLIT_CALLS: "training", "all", or "" by default."""

    def find_models(self) -> None:
        """Looks at the modules that this process has built, copied or loaded lately."""

    def start(self) -> dict[str, Any]:
        """Compares the ranks' variables, and returns the options for memory. Collective."""

    def report(self, text: str) -> None:
        """Logs `text` once, on rank 0."""

    def report_overruled(self) -> None: ...

    def note_split(self, names: str, size: int) -> None: ...

    def note_whole(self, reason: str) -> None:
        """Keeps the reason for a training call that is not split, in case that none is."""


class WrappedModel:
    """Holds a model, its wrappers and its job. `module` is the model without its wrappers."""

    def __init__(self, module: nn.Module, run: VariableState) -> None:
        self.module = module
        self.wrappers: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self.run = run
        self.reducer = Reducer()
        self.adapter: TurnAdapter | None = None
        self.line = ""  # of the latest call in the script
        self.script_thread: int | None = None  # which trains it; see phases.py
        self.is_found = False  # only a call has shown it, and no wrapper; see finding.py
        self.is_in_step = False  # all groups make the same passes
        self._names: dict[nn.Module, str] = {}

    @property
    def runtime(self) -> Runtime:
        assert self.adapter
        return self.adapter.context.runtime

    @property
    def communicates(self) -> bool:
        """Says whether its passes have collectives of all ranks, which must then run in step."""
        return self.reducer.communicates or self.gathers

    @functools.cached_property
    def gathers(self) -> bool:
        """Says whether its forward pass has collectives of all ranks. Each call checks again."""
        return owners.has_sharded_weights(self.module) or bool(experts.layers_of(self.module))

    @property
    def has_several_groups(self) -> bool:
        return self.adapter is not None and self.runtime.group.size < self.runtime.everyone.size

    def sessions(self) -> list[Session]:
        """Returns those that its calls use."""
        if self.adapter is None:
            return []
        jobs = self.runtime.jobs
        world = [jobs.world.job.session] if jobs.world and self.is_in_step else []
        return [jobs.current.session, *world]

    def name_of(self, module: nn.Module) -> str:
        """Returns a name for the model or one of its modules, which is equal on all ranks."""
        if module not in self._names:
            path = next((path for path, x in self.module.named_modules() if x is module), "")
            self._names[module] = f"{type(module).__name__} {path}"
        return self._names[module]

    def trains_one_like(self, module: nn.Module) -> bool:
        """Returns whether the model is or has a trainable module of the class of `module`."""
        return any(isinstance(x, type(module)) and is_trainable(x) for x in self.module.modules())
