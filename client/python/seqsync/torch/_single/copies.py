"""Manages the helpers' copies of large plain tensors, such as weights and rotary tables.

While a helper still has the memory of an earlier use, a broadcast goes into that. So a tensor that
autograd saves many times takes memory once, as it does in the script.

A helper also *keeps* a copy if it has room, and if a hash is faster than a broadcast.

Note [Kept copies]
PyTorch does not count a write through `.data`. So the script hashes each kept tensor before each
pass, and drops the copies that differ. Inside a pass it sees every operator, and drops the copies
of what those write. Each use is hashed too, and the pass raises if all that has missed a write.

In a forward pass, a weight that is not kept is sent *early*, if nothing has ever written to its
memory inside a pass. The same hash at its use checks that. See overlap.py.
"""

from __future__ import annotations

import enum
import functools
import itertools
import weakref
from collections.abc import Hashable, Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.weak import TensorWeakRef

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import running
from seqsync.torch._single import overlap
from seqsync.torch._single.process import freed, is_shared, number_of, objects, process, register
from seqsync.torch._transport import hashes
from seqsync.torch._transport.parts import is_dense

LARGE_BYTES = 64 << 10
_VIEWS_MAX = 64  # of one storage
_UNCHECKED_MAX = 256  # pieces of hashes, which are then compared at once
_HASH_SECONDS = 200e-6  # that the host needs to launch a hash

Hash = list[Tensor]


class Delivery(enum.IntEnum):
    SEND = enum.auto()
    EARLY = enum.auto()
    KEEP = enum.auto()  # after it has been sent
    USE = enum.auto()  # the kept copy


class Form(NamedTuple):
    """Describes a dense tensor without gaps."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype
    device: str  # its type

    @classmethod
    def of(cls, x: Tensor) -> Form:
        return cls(tuple(x.shape), x.stride(), x.dtype, x.device.type)

    def new(self) -> Tensor:
        return torch.empty_strided(self.shape, self.strides, dtype=self.dtype, device=self.device)

    def view(self, storage: torch.UntypedStorage, offset: int = 0) -> Tensor:
        empty = torch.empty(0, dtype=self.dtype, device=storage.device)
        return empty.set_(storage, offset, self.shape, self.strides)


def _span(x: Tensor) -> int:
    return 1 + sum((n - 1) * step for n, step in zip(x.shape, x.stride(), strict=True))


def without_repeats(x: Tensor) -> Tensor:
    """Returns a view of `x` with one index of each expanded axis."""
    return x[tuple(slice(None if step else 1) for step in x.stride())]


def without_gaps(x: Tensor) -> Tensor:
    """Returns `x`, or a copy if its memory has other elements too. Expanded axes stay so."""
    if x.is_contiguous():
        return x
    distinct = without_repeats(x)
    return x if _span(x) <= distinct.numel() else distinct.clone().expand(x.shape)


def memory_of(x: Tensor) -> Tensor:
    """Returns the memory of a result of `without_gaps`, along one axis."""
    return x.as_strided([x.numel() if x.is_contiguous() else _span(x)], [1])


class OperandCopy:
    """Stands in the script for the helpers' copies of one view of a storage."""

    def __init__(self, x: Tensor) -> None:
        self.writes = compat.write_count(x)
        self.hash: Hash | None = None  # while they keep it
        self._storage = compat.weak_storage(x)
        self._form = Form.of(x)
        self._offset = int(x.storage_offset())
        register(self)

    def action(self, x: Tensor, values: Tensor) -> Delivery:
        """Decides for a use of `x`, which has these `values`."""
        if self.hash is not None:
            return Delivery.USE
        call = running.call
        nbytes = memory_of(values).nbytes
        if call is None or not x.is_cuda or nbytes < Kept.least_bytes:
            return Delivery.SEND
        if not x.untyped_storage().resizable():  # Its owner may write or unmap it, unseen.
            return Delivery.SEND
        is_trained = x.requires_grad and call.has_gradients
        if not is_trained and nbytes <= Kept.room - Kept.used:
            return Delivery.KEEP
        is_itself = values.data_ptr() == x.data_ptr()
        may_be_early = _is_settled(x) and is_itself and nbytes <= overlap.MOST_BYTES
        return Delivery.EARLY if may_be_early else Delivery.SEND

    def keep(self, values: Tensor) -> None:
        if self.hash is None:
            self.hash = _hash(values)
            self.nbytes = memory_of(values).nbytes
            Kept.used += self.nbytes
            self._uncount = weakref.finalize(self, _uncount, self.nbytes)
            Kept.copies[self] = None

    def check(self, values: Tensor) -> None:
        """Has the end of the pass raise unless the helpers have these `values`."""
        assert self.hash is not None
        _check(values, self.hash)

    def present_hash(self) -> Hash | None:
        storage = self._storage()
        if storage is None or storage.nbytes() < self.nbytes:  # An offloader may shrink it.
            return None
        return _hash(without_gaps(self._form.view(storage, self._offset)))

    def drop(self) -> None:
        """Makes the next use send the tensor to a new copy."""
        if self.hash is not None:
            self.hash = None
            self._uncount()
            del Kept.copies[self]
            if is_shared(self):  # An old graph may hold this object for long.
                freed.append(number_of(self))
        views = _views.get(storage, {}) if (storage := self._storage()) is not None else {}
        for key in [key for key, copy in views.items() if copy is self]:
            del views[key]


class Kept:
    """Holds the script's account of the kept copies."""

    copies: weakref.WeakKeyDictionary[OperandCopy, None] = weakref.WeakKeyDictionary()
    least_bytes = float("inf")
    room = 0.0  # of each helper, for all copies
    used = 0
    unchecked: list[tuple[Tensor, Tensor]] = []  # the hashes of uses and of copies  # noqa: RUF012
    has_missed: Tensor | None = None  # a write, since the end of the latest pass


_views: weakref.WeakKeyDictionary[torch.UntypedStorage, dict[Hashable, OperandCopy]]
_views = weakref.WeakKeyDictionary()


def _uncount(nbytes: int) -> None:
    Kept.used -= nbytes


def _hash(values: Tensor) -> Hash:
    with torch.inference_mode(False):
        return hashes.fingerprint(memory_of(values))


def _check(values: Tensor, expected: Hash) -> None:
    Kept.unchecked += zip(_hash(values), expected, strict=True)
    if len(Kept.unchecked) >= _UNCHECKED_MAX:
        _compare_uses()


def send_early(values: Tensor) -> None:
    sent = overlap.send(memory_of(values), functools.partial(_hash, values))
    for piece in sent:
        piece.record_stream(torch.cuda.current_stream())
    _check(values, sent)


class _Weight(NamedTuple):
    """Describes the only parameter that has been seen in a storage, as a pass begins."""

    parameter: TensorWeakRef
    writes: int = -1


# A storage has None once it has had another owner or a write inside a pass, as in block swapping.
_weights: weakref.WeakKeyDictionary[torch.UntypedStorage, _Weight | None]
_weights = weakref.WeakKeyDictionary()


def _is_settled(x: Tensor) -> bool:
    """Returns whether `x` has had its values since the pass began."""
    base = compat.base_of(x)
    if not isinstance(base, nn.Parameter) or compat.in_backward():  # A hook may update it there.
        return False
    storage = x.untyped_storage()
    weight = _weights.setdefault(storage, _Weight(TensorWeakRef(base)))
    if weight is None or weight.parameter() is not base:
        _weights[storage] = None
        return False
    return weight.writes == compat.write_count(x)


def _settle_weights() -> None:
    if compat.in_backward():
        return
    for storage, weight in list(_weights.items()):
        parameter = weight and weight.parameter()
        if weight and parameter is not None and _lies_in(parameter, storage):
            _weights[storage] = weight._replace(writes=compat.write_count(parameter))
        else:
            _weights[storage] = None
    if any(_weights.values()):
        torch.cuda.synchronize()  # The script may still be writing one on a stream of its own.
        overlap.allow_next()


def _lies_in(x: Tensor, storage: torch.UntypedStorage) -> bool:
    """An offloader may shrink a storage, and fill it again during the call."""
    return x.untyped_storage() is storage and storage.nbytes() >= x.nbytes


def _differ(pairs: Iterable[tuple[Tensor, Tensor]]) -> Tensor:
    first, second = map(torch.cat, zip(*pairs, strict=True))
    return (first != second).any()


def _compare_uses() -> None:
    if Kept.unchecked:
        differs = _differ(Kept.unchecked)
        Kept.unchecked = []
        Kept.has_missed = differs if Kept.has_missed is None else Kept.has_missed | differs


def copy_of(x: Tensor) -> OperandCopy:
    """Block swapping moves different weights through one storage, so each has its own copy."""
    base = compat.base_of(x)
    owner = id(base) if isinstance(base, nn.Parameter) else 0
    key = owner, x.storage_offset(), x.shape, x.stride(), x.dtype, x.is_conj(), x.is_neg()
    views = _views.setdefault(x.untyped_storage(), {})
    if (copy := views.get(key)) is not None:
        is_unwatched = copy.hash is not None and running.call is None
        if copy.writes == compat.write_count(x) and is_shared(copy) and not is_unwatched:
            return copy
        copy.drop()
    if len(views) >= _VIEWS_MAX:
        next(iter(views.values())).drop()
    views[key] = OperandCopy(x)
    return views[key]


def note_writes(tensors: Iterable[Tensor]) -> None:
    """Precedes code that may write to these plain `tensors`."""
    for x in tensors:
        if type(x) in (Tensor, nn.Parameter) and x.is_cuda and _has_memory(x):
            storage = x.untyped_storage()
            if storage.nbytes() >= Kept.least_bytes:
                _weights[storage] = None
                for copy in list(_views.get(storage, {}).values()):
                    copy.drop()


def _has_memory(x: Tensor) -> bool:
    return is_dense(x) and compat.has_storage(x)


def is_plain_memory(x: Tensor) -> bool:
    return _has_memory(x) and not (x.is_conj() or x.is_neg())


def may_be_kept(x: Tensor) -> bool:
    is_kept = any(copy.hash for copy in _views.get(x.untyped_storage(), {}).values())
    return running.call is not None and (is_kept or x.nbytes <= Kept.room - Kept.used)


def start(bandwidth: float) -> None:
    """Begins anew with helpers whose links carry so many bytes in a second."""
    for copy in list(Kept.copies):
        copy.drop()
    Kept.unchecked = []
    Kept.has_missed = None
    Kept.least_bytes = max(bandwidth * _HASH_SECONDS, LARGE_BYTES)


def drop_changed() -> None:
    """Precedes a pass. It also drops the latest copies, if the helpers' room has shrunk."""
    kept = list(Kept.copies)
    while kept and Kept.used > Kept.room:
        kept.pop().drop()
    pairs = {}
    with compat.without_modes():
        _settle_weights()
        for copy in kept:
            if (present := copy.present_hash()) is None:
                copy.drop()
            else:
                pairs[copy] = list(zip(present, copy.hash or (), strict=True))
        if not (pairs and _differ(itertools.chain(*pairs.values()))):
            return
        are_changed = torch.stack(list(map(_differ, pairs.values()))).tolist()
    for copy in itertools.compress(pairs, are_changed):
        copy.drop()


def check_uses() -> None:
    """Follows a pass."""
    with compat.without_modes():
        _compare_uses()
    has_missed, Kept.has_missed = Kept.has_missed, None
    if has_missed is not None and has_missed.item():
        raise UnsupportedError(
            "a weight or a table has changed during a split pass, by another thread or by a hook "
            "that writes through .data, so the helpers have used its old values; change it "
            "between the passes, or in the model's own code"
        )


# A helper


class _HeldCopy:
    storage: Any = None  # a weak reference
    kept: torch.UntypedStorage | None = None


_kept_storages: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()


def memory_for(number: int, form: Form, action: Delivery) -> Tensor:
    """Returns a helper's tensor for the copy with this `number`."""
    held = objects.setdefault(number, _HeldCopy())
    storage = held.storage and held.storage()
    with torch.inference_mode(False):  # A later use may have gradients.
        x = form.new() if storage is None else form.view(storage)
    if storage is None:
        assert action != Delivery.USE and not process.helpers
        held.storage = compat.weak_storage(x)
    if action == Delivery.KEEP:
        held.kept = x.untyped_storage()
        _kept_storages.add(held.kept)
    return x


def is_kept(x: Tensor) -> bool:
    return type(x) is Tensor and is_dense(x) and x.untyped_storage() in _kept_storages
