"""What the rules get in a rehearsal, in place of the real tensors, placements and call.

Shards have no values and an unknown number of tokens, placements have no table, and there are no
other ranks. A rule that asks for any of these raises `NotLocal`. So whatever a rule does without
raising is right for every plan and every rank.
"""

from __future__ import annotations

import functools
import math
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NoReturn, TypeVar

import torch
from torch import Tensor

from seqsync.torch._internals import symbolic
from seqsync.torch._internals.symbolic import NotLocal
from seqsync.torch._sharded.call import Scope, SplitCall
from seqsync.torch._sharded.compiled import keys
from seqsync.torch._sharded.compiled.recorder import Recorder
from seqsync.torch._sharded.compiled.stretch import Indices, Length, Local, PlacementSource
from seqsync.torch._sharded.operators import each_item
from seqsync.torch._sharded.placement import Basis, Placement, is_balanced
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import Sharded, SplitTensor, from_local, is_split

T = TypeVar("T")

_NEEDS_PLAN = "mixes or moves tokens"
_NEEDS_RANKS = "communicates"


class PlacementStandIn:
    """Has only what keys.py describes of a placement."""

    first = None
    basis = Basis.SHAPES
    planned = False
    skips_padding = False

    def __init__(self, owner: StandIns, shape: tuple[int, ...], source: PlacementSource) -> None:
        self.source = source
        self.shape = shape
        self.total = math.prod(shape)
        self.count = owner.sizes.unknown()
        self.sizes = (self.count,) if len(shape) == 1 else (1, self.count)
        self.local_indices = owner.indices(self, None)
        self.coordinates = [owner.indices(self, axis) for axis in range(2)]
        self._group_size = owner.call.group.size

    @functools.cached_property
    def balanced(self) -> bool:
        """Answers for equal blocks. The placement of an operand has its own answer."""
        largest = (self.total + self._group_size - 1) // self._group_size
        return bool(is_balanced(largest, self.total, self._group_size))

    def __getattr__(self, name: str) -> NoReturn:
        raise NotLocal(_NEEDS_PLAN)


class _GroupStandIn:
    def __init__(self, size: int) -> None:
        self.size = size

    def __getattr__(self, name: str) -> NoReturn:
        raise NotLocal(_NEEDS_RANKS)


class _Everything:
    def __contains__(self, _: object) -> bool:
        return True


class _CallStandIn:
    """Has only what keys.py describes of a `SplitCall`."""

    in_forward = True
    is_part = False
    most_tokens = 0
    most_ids = 0
    operators = 0
    deferred_head: tuple[int, int] | None = None
    result_is_added = False
    ranks_may_differ = False
    parameters = _Everything()  # each real run guards its operands; see foreign.py
    hooked: frozenset[int] = frozenset()

    def __init__(self, real: SplitCall, blocks: Callable[[int], PlacementStandIn]) -> None:
        self.group = _GroupStandIn(real.group.size)
        self.options = real.options
        self.unlike_gpus = real.unlike_gpus
        self.vocabulary = real.vocabulary
        self.is_skipping = real.is_skipping
        self.flops: Counter[str] = Counter()
        self.blocks = blocks
        self.context_rows: list[tuple[int, ...]] = []  # of the operands that are short contexts

    def is_short_context(self, x: Tensor) -> bool:
        return tuple(x.shape[:-1]) in self.context_rows

    def memo(self, key: Hashable, compute: Callable[[], T]) -> T:
        return compute()

    def __getattr__(self, name: str) -> NoReturn:
        raise NotLocal(_NEEDS_PLAN)


class ScopeStandIn(Scope):
    def __init__(self, real: Scope) -> None:
        self.skips_padding = real.skips_padding

    def expected(self, call: SplitCall, shape: torch.Size) -> NoReturn:
        raise NotLocal(_NEEDS_PLAN)


class StandIns:
    """Makes the stand-ins of one rehearsal."""

    def __init__(self, call: SplitCall, recorder: Recorder, device: torch.device) -> None:
        self.sizes = symbolic.Sizes()
        self.call: Any = _CallStandIn(call, self._blocks_of)
        self.operands: list[Tensor] = []
        self.numbers: list[Any] = []  # those of `keys.OperandKinds`, with symbols
        self._real_call = call
        self._recorder = recorder
        self._device = device
        self._placements: dict[Placement, PlacementStandIn] = {}
        self._blocks: list[PlacementStandIn] = []

    def make(self, value: Any, example: Any) -> Any:
        """Returns the stand-in of a real value. Dynamo's `example` shows which sizes vary."""
        if isinstance(value, Tensor):
            with symbolic.without_torch_function():
                self.operands.append(self._tensor(value, example))
            return self.operands[-1]
        if type(value) is int and value < 0:  # as in `table[-length:]`; symbols are positive
            return -self.make(-value, None if example is None else -example)
        if type(value) is int:
            self.numbers.append(self._size(value, example))
            return self.numbers[-1]
        if isinstance(value, tuple | list):
            examples = iter(example or ())
            return each_item(value, lambda item: self.make(item, next(examples, None)))
        if isinstance(value, keys.CONSTANTS):
            return value
        raise NotLocal(f"takes an object of the type {type(value).__name__}")

    def indices(self, placement: PlacementStandIn, axis: int | None) -> Tensor:
        with symbolic.without_torch_function():
            fake = torch.empty(placement.count, dtype=torch.int64, device=self._device)
            return self._recorder.offer(fake, Indices(placement.source, axis, self._device))

    def _size(self, value: int, example: object) -> Any:
        known = len(self.sizes.symbols)
        size = self.sizes.symbol(symbolic.name_of(example), value)
        if len(self.sizes.symbols) > known:
            with symbolic.without_torch_function():
                carrier = torch.empty(size, 0, device=self._device)
                self._recorder.offer(carrier, Length(size, self._device))
        return size

    def _tensor(self, x: Tensor, example: Any) -> Tensor:
        if reason := keys.why_opaque(self._real_call, x):
            raise NotLocal(reason)
        if not isinstance(example, Tensor) or example.ndim != x.ndim:
            example = x
        shape = list(map(self._size, x.shape, example.shape))
        is_contiguous = type(x) is Sharded and x.strides is None
        strides = None if is_contiguous else self._strides(x, shape, example)
        self.numbers += [*shape, *(strides or ())]
        if type(x) is not Sharded:
            return self._fake(x, shape, strides)
        if not is_split(x):
            if self._real_call.is_short_context(x):
                self.call.context_rows.append(tuple(shape[:-1]))
            return from_local(self.call, self._fake(x.local, shape, strides))

        placement: Any = self._placement_of(x, tuple(shape[axis] for axis in x.axes))
        shape = geometry.resized(shape, x.axes, placement.sizes)
        y = from_local(self.call, self._fake(x.local, shape, None), x.axes, placement)
        y.strides = strides
        return y

    def _strides(self, x: Tensor, shape: Sequence[Any], example: Tensor) -> geometry.Strides:
        """Writes each stride as a product of sizes where it is one, so that views stay views."""
        real = x.stride()
        products = {1: 1}
        strides = list(real)
        for axis in sorted(range(x.ndim), key=real.__getitem__):
            if real[axis] in products:
                strides[axis] = products[real[axis]]
            else:
                strides[axis] = self._size(real[axis], example.stride(axis))
            products[real[axis] * x.shape[axis]] = strides[axis] * shape[axis]
        return tuple(strides)

    def _fake(self, like: Tensor, shape: Sequence[int], strides: Sequence[int] | None) -> Tensor:
        if strides is None:
            fake = torch.empty(shape, dtype=like.dtype, device=like.device)
        else:
            fake = torch.empty_strided(shape, strides, dtype=like.dtype, device=like.device)
        fake.requires_grad_(like.requires_grad)
        return self._recorder.offer(fake, Local(len(self.operands)))

    def _placement_of(self, x: SplitTensor, shape: tuple[int, ...]) -> PlacementStandIn:
        real = x.placement
        if real not in self._placements:
            if keys.is_blocks(self._real_call, real):
                stand_in = self._blocks_of(shape[0])
            else:
                stand_in = PlacementStandIn(self, shape, PlacementSource(len(self.operands)))
            stand_in.basis = real.basis
            stand_in.planned = real.planned
            stand_in.balanced = real.balanced
            stand_in.skips_padding = real.skips_padding
            self._placements[real] = stand_in
        return self._placements[real]

    def _blocks_of(self, length: int) -> PlacementStandIn:
        # Comparing the values would demand of later batches that two lengths differ.
        for blocks in self._blocks:
            if str(blocks.total) == str(length):
                return blocks
        self._blocks.append(PlacementStandIn(self, (length,), PlacementSource(None, length)))
        return self._blocks[-1]
