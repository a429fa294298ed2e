"""What seqsync knows of the trainers of TRL, without importing it."""

from __future__ import annotations

import functools
import sys
from typing import Any

from torch import Tensor

import seqsync.torch


def bases_of(trainer: object) -> list[type]:
    """Returns the classes of TRL from which `trainer` descends."""
    return [base for base in type(trainer).__mro__ if base.__module__.startswith("trl.")]


@functools.cache
def split_head() -> None:
    """Newer versions of TRL fuse head and softmax in a function that treats each token alone."""
    function: Any = getattr(sys.modules.get("trl.kernels"), "ChunkedLogProbFunction", None)

    def on_parts(*args: Any) -> Any:
        # The inputs, the weight, the bias, and then labels and token IDs with a row for each token.
        terms = ["n*", "**", "*", *("n" + "*" * (getattr(x, "ndim", 1) - 1) for x in args[3:])]
        given = (term for term, x in zip(terms, args, strict=True) if isinstance(x, Tensor))
        pattern = f"{','.join(given)} -> n..."
        return seqsync.torch.register_rule(function.apply, pattern)(*args)

    if function is not None:
        seqsync.torch.register_rule(function, on_parts)
