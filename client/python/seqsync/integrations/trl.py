"""What seqsync knows of the trainers of TRL, without importing it."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Iterator
from typing import Any

from torch import Tensor

import seqsync.torch


def bases_of(trainer: object) -> list[type]:
    """Returns the classes of TRL from which `trainer` descends."""
    return [base for base in type(trainer).__mro__ if base.__module__.startswith("trl.")]


class Counters:
    """Lets TRL count the turns of one batch as one step."""

    def __init__(self, trainer: object, turns: int) -> None:
        self._attributes = vars(trainer) if bases_of(trainer) else {}
        self._turns = turns
        self._step = self._attributes.get("_step")
        self._tokens = self._attributes.get("_total_train_tokens")

    @contextlib.contextmanager
    def in_turn(self, is_last: bool) -> Iterator[None]:
        attributes = self._attributes
        if self._step is not None:  # which tells GRPO when to generate
            attributes["_step"] = self._step
        yield
        if is_last and self._tokens is not None:  # every rank has added each batch of its group
            added = attributes["_total_train_tokens"] - self._tokens
            attributes["_total_train_tokens"] = self._tokens + added // self._turns
            if added:
                attributes["_metrics"]["train"]["num_tokens"] = [attributes["_total_train_tokens"]]


@functools.cache
def split_head() -> None:
    """Newer versions of TRL fuse head and softmax in a function that treats each token alone."""
    function: Any = getattr(sys.modules.get("trl.kernels"), "ChunkedLogProbFunction", None)

    def on_parts(*args: Any) -> Any:
        # The inputs, the weight, the bias, and then labels and token IDs with a row for each token.
        terms = ["n*", "**", "*", *("n" + "*" * (getattr(x, "ndim", 1) - 1) for x in args[3:])]
        given = (term for term, x in zip(terms, args, strict=True) if isinstance(x, Tensor))
        pattern = f"{','.join(given)} -> n..."
        return seqsync.torch.register_rule(lambda *x: function.apply(*x), pattern)(*args)

    if function is not None:
        seqsync.torch.register_rule(function, on_parts)
