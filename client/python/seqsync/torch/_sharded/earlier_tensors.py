"""Tells the plain tensors that existed before a pass from those that it has computed.

Only a kernel of the pass may give each rank other last bits, so operand_check.py compares the
earlier tensors exactly. A mode that sees each new tensor would slow down all operators. Instead, a
model's first call lists all tensors of the process, and a later pass knows the earlier operands.
"""

from __future__ import annotations

import gc
import itertools
import operator
import weakref
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._transport.parts import is_dense

Writes = weakref.WeakKeyDictionary[torch.UntypedStorage, int]

_operands: weakref.WeakValueDictionary[int, Tensor] = weakref.WeakValueDictionary()  # by id


def writes_of(tensors: Iterable[Tensor]) -> Writes:
    """Returns how often PyTorch has seen each tensor written, by its storage."""
    found: Writes = weakref.WeakKeyDictionary()
    for x in tensors:
        try:
            if is_dense(x):
                found[x.untyped_storage()] = compat.write_count(x)
        except RuntimeError:  # It is left from a transform such as `vmap`, and has no storage.
            continue
    return found


def of_process() -> Writes:
    """Lists all plain tensors.

    A thread that builds a tuple fails if another list refers to that tuple meanwhile. So the three
    steps are lazy, and one call of C runs them all, during which no other thread can.
    """
    objects: list[Any] = []
    listing = map(objects.extend, itertools.starmap(gc.get_objects, [()]))
    are_tensors = map(operator.is_, map(type, objects), itertools.repeat(Tensor))
    clearing = map(list.clear, [objects])
    found = list(itertools.chain(listing, itertools.compress(objects, are_tensors), clearing))
    return writes_of(x for x in found if x is not None)


class EarlierTensors:
    """Knows the tensors at the start of one pass.

    Args:
        listed: The result of `of_process` at the call, if that is a model's first.
        changing: The tensors that the pass may write unseen, and that the ranks get from its owner.
    """

    def __init__(self, listed: Writes | None, changing: Iterable[Tensor]) -> None:
        self._writes = writes_of(list(_operands.values()))
        self._listed = listed or writes_of([])
        self._changing = writes_of(changing)

    def has(self, x: Tensor) -> bool:
        """Returns whether the operand `x` still has the values with which the pass has begun."""
        base = compat.base_of(x)
        _operands[id(base)] = base
        storage = x.untyped_storage()
        writes = self._writes.get(storage, self._listed.get(storage))
        return writes == compat.write_count(x) and storage not in self._changing
