"""Lets a detached output share its memory with the output of which it is a view.

    self.features = y.detach()
    return y                    # the script's `y += 1` changes the features too

Each output travels to the owner on its own, so the owner takes such a view again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from seqsync.torch._models.outputs import view_behind
from seqsync.torch._sharded.semantics.views import ViewStep
from seqsync.torch._sharded.tensor import repeat_view
from seqsync.torch._split.outputs.lazy import LazyTensor


class Alias(NamedTuple):
    """Says that `steps` make the output at `position` from the one at `base`."""

    position: int
    base: int
    steps: tuple[ViewStep, ...]

    def restore(self, tensors: list[Tensor]) -> None:
        """Replaces the copy by the view, unless that would load a large tensor for a small one."""
        base = tensors[self.base]
        if type(base) is Tensor or type(base) is type(tensors[self.position]) is LazyTensor:
            tensors[self.position] = repeat_view(self.steps, base.detach())


def find_aliases(tensors: Sequence[Tensor]) -> list[Alias]:
    """Returns the views without a gradient among `tensors`, if their bases are among them too."""
    views = {i: view for i, x in enumerate(tensors) if (view := view_behind(x))}
    positions = {(family, *map(id, steps)): i for i, (family, steps) in views.items()}
    found = []
    for i, (family, steps) in views.items():
        for depth in range(0 if tensors[i].requires_grad else len(steps)):
            base = positions.get((family, *map(id, steps[:depth])))
            if base is not None:
                found.append(Alias(i, base, steps[depth:]))
                break
    return found
