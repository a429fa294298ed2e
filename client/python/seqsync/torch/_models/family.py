"""What `parallelize` knows of a model beyond its operators. Of most, it knows nothing."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from torch import nn

from seqsync.torch._models.adapter_state import AdapterState
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.wrap import Args, Kwargs, Wrapping
from seqsync.torch._sharded.call import Scope


class Hints(NamedTuple):
    """What a call knows beyond the arguments of the model."""

    is_submodule: bool = False  # the model was called directly, as a part of another
    fills_cache: bool = False  # the call appends to a sharded KV cache


class Family:
    """Serves any module. A subclass adds what is known of the models of one library."""

    def prepare(self, model: nn.Module) -> None:
        """Adds the family's wrappers to `model`, before its first call."""

    def why_unsplit(self, inputs: Inputs) -> str | None:
        """Returns the reason if a call with `inputs` cannot be split."""
        return None

    def forward(self, model: nn.Module, args: Args, kwargs: Kwargs, hints: Hints) -> Wrapping:
        """Runs the model inside a split call."""
        return (yield args, kwargs)

    def plain_scope(self, model: nn.Module, inputs: Inputs) -> Scope | None:
        """Returns the scope for a call that needs none of `prepare`, and skips no padding."""
        return None

    def plain_forward(self, module: nn.Module) -> Callable[..., Any] | None:
        """Returns the `forward` of a part in such a call. It gets `module` and its method."""
        return None

    def uses_cache(self, inputs: Inputs) -> bool:
        """Returns whether a call passes a KV cache or asks for one."""
        return False

    def gather_cache(self, inputs: Inputs) -> None:
        """Makes the KV cache of a call whole, if a `split` block has left it sharded."""

    def run_with_cache(
        self, adapter: AdapterState, model: nn.Module, args: Args, kwargs: Kwargs
    ) -> Wrapping:
        """Runs a call that uses a cache, inside a `split` block."""
        return (yield args, kwargs)

    def generate(
        self, adapter: AdapterState, model: nn.Module, args: Args, kwargs: Kwargs
    ) -> Wrapping:
        """Runs the model's `generate` inside a `split` block."""
        return (yield args, kwargs)
