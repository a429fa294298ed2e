"""Looks up the entries of large containers that a pass asks for, and encodes them for others."""

from __future__ import annotations

import pickle
import threading
from collections import deque
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._core.containers import SCALARS
from seqsync.torch._models.sending import contents
from seqsync.torch._models.sending.packing import Packed, is_dense, pack
from seqsync.torch._split.outputs import lazy
from seqsync.torch._split.state.large import interception, sizes


class Question(NamedTuple):
    """Asks for the length of a container, and for some of its entries."""

    path: str
    keys: tuple[Any, ...] | range | None  # None stands for all


class Answer(NamedTuple):
    """Holds the length of a container, and those of the wanted entries that it has."""

    length: int
    entries: dict[Any, Any]  # by their key or position; the members of a set are keys

    def has_only_scalars(self) -> bool:
        return SCALARS.issuperset(map(type, (*self.entries, *self.entries.values())))


class Outline(NamedTuple):
    """Stands for a container whose entries are asked for separately."""

    kind: type  # a built-in one
    maxlen: int | None

    @classmethod
    def of(cls, x: Any) -> Outline:
        kind = next(base for base in type(x).__mro__ if base in interception.BUILT_IN)
        return cls(kind, x.maxlen if kind is deque else None)

    def fits(self, x: object) -> bool:
        """Returns whether this rank's `x` can take the place of the owner's container."""
        return isinstance(x, self.kind) and interception.can_intercept(x)

    def new(self) -> Any:
        """Returns a container for a rank that has none. A list has a tensor that can mark it."""
        if self.kind in (list, tuple, frozenset):
            return self.kind([torch.from_numpy(np.zeros(0))])
        return deque(maxlen=self.maxlen) if self.kind is deque else self.kind()


class OwnEntries:
    """Answers questions from this rank's containers, on any thread, and always in the same way."""

    def __init__(self) -> None:
        self.containers: dict[str, Any] = {}  # by path
        self._copies: dict[str, Any] = {}
        self._lengths: dict[str, int] = {}  # before the call's own new entries
        self._answers: dict[Question, Answer] = {}
        self._lock = threading.Lock()

    def before_append(self, path: str) -> None:
        """Notes where a sequence ends, since the backward pass finds the new entries in it."""
        x = self.containers[path]
        self._lengths.setdefault(path, len(x))
        if isinstance(x, deque) and x.maxlen is not None:  # its positions will shift
            self.answer(Question(path, ()))

    def answer(self, question: Question) -> Answer:
        with self._lock:
            if question not in self._answers:
                self._answers[question] = self._look_up(*question)
            return self._answers[question]

    def _look_up(self, path: str, keys: tuple[Any, ...] | range | None) -> Answer:
        x = self._contents_of(path, is_whole=keys is None)
        if isinstance(x, list):
            entries = {i: x[i] for i in (range(len(x)) if keys is None else keys) if i < len(x)}
        else:
            present = x if keys is None else [key for key in keys if key in x]
            entries = {key: x.get(key) if isinstance(x, dict) else None for key in present}
        if len(x) <= sizes.SMALL_ENTRIES:
            for key, entry in entries.items():
                if _is_lent_separately(entry, x):
                    self.containers[path_of_entry(path, key)] = entry
                    entries[key] = Outline.of(entry)
        return Answer(len(x), entries)

    def _contents_of(self, path: str, is_whole: bool) -> Any:
        """Returns a container, or a shallow copy if positions or an order must stay as they are."""
        x = self.containers[path]
        if path in self._copies:
            return self._copies[path]
        if isinstance(x, list | tuple | deque):
            copy = self._copies[path] = _list_of(x)
            del copy[self._lengths.get(path, len(copy)) :]
        elif is_whole:
            is_dict = isinstance(x, dict)
            self._copies[path] = contents.read(x) if is_dict else dict.fromkeys(_list_of(x))
        return self._copies.get(path, x)


def path_of_entry(path: str, key: object) -> str:
    return f"{path}[{key!r}]"


def _list_of(x: Any) -> list[Any]:
    """Returns the entries of `x`, without running Python code that another thread could cut."""
    built_in: Any = Outline.of(x).kind
    if built_in is list:
        return list.copy(x)
    [entries] = map(list, map(built_in.__iter__, [x]))
    return entries


def _is_lent_separately(entry: object, parent: object) -> bool:
    kind = interception.kind_of(entry)
    if kind in (list, deque) and isinstance(parent, dict):  # another thread may drain it
        return True
    return issubclass(kind, interception.MUTABLE) and sizes.is_large(entry)


class _Elements(NamedTuple):
    """Holds a tensor in a form that pickles quickly, and that names no particular GPU."""

    data: bytes
    dtype: torch.dtype
    shape: tuple[int, ...]
    is_on_cpu: bool
    requires_grad: bool

    @classmethod
    def of(cls, x: Tensor) -> _Elements:
        flat = x.detach().reshape(-1).to("cpu", copy=True, memory_format=torch.contiguous_format)
        data = flat.view(torch.uint8).numpy().tobytes() if x.numel() else b""
        return cls(data, x.dtype, tuple(x.shape), x.is_cpu, x.requires_grad)

    def tensor(self, device: torch.device) -> Tensor:
        if self.data:
            x = torch.frombuffer(bytearray(self.data), dtype=self.dtype).view(self.shape)
        else:
            x = torch.zeros(self.shape, dtype=self.dtype, device="cpu")
        x = x.to("cpu" if self.is_on_cpu else device, copy=True)
        return x.requires_grad_(self.requires_grad)


def encoded(answer: Answer) -> bytes:
    """Returns `answer` as bytes, which are empty if its entries belong to this process."""
    if answer.has_only_scalars():  # which need no Python code for each
        return pickle.dumps((pickle.dumps(answer), [], []))
    try:
        packed = pack(answer, "an entry", keeps=lambda x: isinstance(x, nn.Module))
    except UnsupportedError:
        return b""
    tensors = [interception.as_plain(lazy.computed(x)) for x in packed.tensors]
    has_modules = any(isinstance(x, nn.Module) for x in packed.references)
    if has_modules or not all(type(x) is Tensor and is_dense(x) for x in tensors):
        return b""
    return pickle.dumps((packed.data, list(map(_Elements.of, tensors)), packed.references))


def decoded(data: bytes, device: torch.device) -> Answer:
    """Returns a copy of the encoded answer, with `device` in place of the owner's GPU."""
    pickled, elements, devices = pickle.loads(data)
    devices = [device if x.type == device.type else x for x in devices]
    answer: Answer = Packed(pickled, [x.tensor(device) for x in elements], devices).unpack()
    return answer
