"""What seqsync knows of axolotl's trainer, without importing it."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any


def is_trainer(trainer: object) -> bool:
    """Returns whether its `compute_loss` is axolotl's, which sums only counts over the ranks."""
    method = getattr(type(trainer), "compute_loss", None)
    return getattr(method, "__module__", None) == "axolotl.core.trainers.base"


@contextlib.contextmanager
def counting_tokens_once(trainer: Any, turns: int) -> Iterator[None]:
    """Surrounds the turns, in which every rank adds each batch of its group to the counts.

    axolotl logs those counts, and computes its tokens per second from them.
    """
    if not is_trainer(trainer):
        yield
        return
    before = dict(getattr(trainer.state, "tokens", {}))
    yield
    counts = getattr(trainer.state, "tokens", {})
    for name, count in counts.items():
        start = before.get(name, 0)
        counts[name] = start + (count - start) // turns
