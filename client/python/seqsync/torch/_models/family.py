"""What `parallelize` knows of a model beyond its operators. Of most, it knows nothing."""

from __future__ import annotations

from typing import NamedTuple

from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._core.consistency.inputs import concatenate
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._models.adapter_state import AdapterState
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.wrap import Args, Kwargs, Wrapping
from seqsync.torch._transport.group import Group


class Samples(NamedTuple):
    """How the batches of the ranks lie in the global one."""

    counts: list[int]  # of each rank
    tokens: list[int] | None = None  # of each rank's samples, if they were padded to the longest


class Hints(NamedTuple):
    """What a call knows beyond the arguments of the model."""

    samples: Samples | None = None
    labels: Inputs | None = None  # of a loss that is computed outside the model, if known
    is_submodule: bool = False  # the model was called directly, as a part of another
    fills_cache: bool = False  # the call appends to a sharded KV cache


class Family:
    """Serves any module. A subclass adds what is known of the models of one library."""

    def prepare(self, model: nn.Module) -> None:
        """Adds the family's wrappers to `model`, before its first call."""

    def why_unsplit(self, inputs: Inputs) -> str | None:
        """Returns the reason if a call with `inputs` cannot be split."""
        return None

    def join(self, group: Group, model: nn.Module, inputs: Inputs) -> tuple[Inputs, Samples]:
        """Returns the global batch that the `inputs` of all ranks form. Collective."""
        tensors = tensors_of(inputs)
        main = _main_input(tensors)
        if main is None or main.ndim == 0:
            raise UnsupportedError("per_rank_batches needs an input with one row for each sample")
        _check_batch_first(model, main)

        local_names = {name for name, x in tensors.items() if _is_per_sample(name, x, main)}
        counts, names_by_rank = zip(*group.objects((len(main), local_names)), strict=True)
        # On one rank, a tensor may have as many rows as there are samples by chance.
        per_sample = sorted(set.intersection(*names_by_rank))

        return concatenate(group, inputs, per_sample), Samples(list(counts))

    def forward(self, model: nn.Module, args: Args, kwargs: Kwargs, hints: Hints) -> Wrapping:
        """Runs the model inside a split call."""
        return (yield args, kwargs)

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


def _main_input(tensors: dict[str, Tensor]) -> Tensor | None:
    """Returns the input whose first axis gives the number of samples."""
    for name in ("hidden_states", "img"):  # as diffusers and Open-Sora call it
        if name in tensors:
            return tensors[name]
    # This is the first tensor with several axes, or else the first with one.
    return max(tensors.values(), key=lambda x: min(x.ndim, 2), default=None)


def _check_batch_first(model: nn.Module, main: Tensor) -> None:
    if all(getattr(module, "batch_first", True) is not False for module in model.modules()):
        return
    if main.ndim > 1 and len(main) > main.shape[1]:
        raise UnsupportedError(
            f"per_rank_batches joins inputs along their first axis, but shape "
            f"{tuple(main.shape)} and batch_first=False suggest that it has the tokens; "
            "put the samples first"
        )


def _is_per_sample(name: str, x: Tensor, main: Tensor) -> bool:
    # diffusers shares a table of positions between the samples.
    if name in ("img_ids", "txt_ids") and x.ndim == 2:
        return False
    return x.shape[:1] == main.shape[:1]
