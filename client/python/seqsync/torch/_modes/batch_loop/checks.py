"""Refuses a script that takes each turn for a step, and so would get other weights.

Turns accumulate gradients. Until the last one has its backward pass, nothing may step or clear.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence

from torch import Tensor, nn

from seqsync import _patches
from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import source_line

_REMEDY = "clip the gradients and step after the loop over seqsync.torch.turns"


def between_turns(what: str, remedy: str) -> UnsupportedError:
    return UnsupportedError(
        f"{what} at {source_line()}, before the group has computed the batches of all its "
        f"ranks; seqsync runs that code once for each of them, as in gradient accumulation, so "
        f"{remedy}"
    )


@contextlib.contextmanager
def refusing_steps(may_step: Callable[[], bool], remedy: str = _REMEDY) -> Iterator[None]:
    """Raises at a step of any optimizer or scheduler of PyTorch, unless `may_step()`."""

    def check(stepping: object) -> None:
        if not may_step():
            raise between_turns(f"{type(stepping).__name__} steps", remedy)

    with _patches.before_steps(check):
        yield


class Accumulated:
    """The gradients after a turn, which the next one must find unchanged."""

    def __init__(self, models: Sequence[nn.Module]) -> None:
        self._gradients: list[tuple[str, Tensor, Tensor, int]] = []
        for model in models:
            for name, p in model.named_parameters():
                if p.requires_grad and p.grad is not None:
                    self._gradients.append((name, p, p.grad, compat.write_count(p.grad)))

    def check(self) -> None:
        """Precedes the backward pass of the next turn."""
        for name, p, gradient, writes in self._gradients:
            if p.grad is not gradient or compat.write_count(gradient) != writes:
                raise between_turns(
                    f"the gradient of {name} has been cleared or changed since the last backward "
                    "pass",
                    f"call zero_grad() after the optimizer's step, and {_REMEDY}",
                )
