"""What `parallelize` knows of a model beyond its operators. Of most, it knows nothing."""

from __future__ import annotations

from typing import Any, NamedTuple

from torch import nn

from seqsync.errors import UnsupportedError
from seqsync.torch._core.inputs import concatenate
from seqsync.torch._models.structure import Inputs, map_tensors, tensors_of
from seqsync.torch._models.wrap import Wrapping
from seqsync.torch._transport.group import Group


class Samples(NamedTuple):
    """How the batches of the ranks lie in the global one."""

    counts: list[int]  # of each rank
    tokens: list[int] | None = None  # of each rank's samples, if they were padded to the longest


class Hints(NamedTuple):
    """What a call knows beyond the arguments of the model."""

    samples: Samples | None = None
    labels: Inputs | None = None  # of a loss that is computed outside the model, if known
    is_part: bool = False  # the model was called directly, as a part of another


class Family:
    def prepare(self, model: nn.Module) -> None:
        """Before the first call."""

    def why_unsplit(self, inputs: Inputs) -> str | None:
        """The reason, if a call with `inputs` cannot be split."""
        return None

    def join(self, group: Group, model: nn.Module, inputs: Inputs) -> tuple[Inputs, Samples]:
        """The global batch from each rank's `inputs`."""
        tensors = tensors_of(inputs)
        ordered = sorted(tensors.values(), key=lambda x: -min(x.ndim, 2))
        main = tensors.get("hidden_states", tensors.get("img", ordered[0] if ordered else None))
        if main is None or not main.ndim:
            raise UnsupportedError("per_rank_batches needs an input with one row for each sample")
        if any(getattr(module, "batch_first", True) is False for module in model.modules()):
            if main.ndim > 1 and len(main) > main.shape[1]:
                raise UnsupportedError(
                    f"per_rank_batches joins inputs along their first axis, but shape "
                    f"{tuple(main.shape)} and batch_first=False suggest that it has the tokens; "
                    "put the samples first"
                )
        # diffusers shares a table of positions between the samples.
        shared = [n for n, x in tensors.items() if n in ("img_ids", "txt_ids") and x.ndim == 2]
        own = {n for n, x in tensors.items() if x.shape[:1] == main.shape[:1]} - {*shared}
        counts, names = zip(*group.objects((len(main), own)), strict=True)
        rest = {
            name: x for name, x in map_tensors(inputs, lambda *_: None).items() if x is not None
        }
        joined = concatenate(group, rest | tensors, sorted(set.intersection(*names)))
        return map_tensors(inputs, lambda name, _: joined[name]), Samples(list(counts))

    def forward(
        self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], hints: Hints
    ) -> Wrapping:
        """Runs the model inside a split call."""
        return (yield args, kwargs)
