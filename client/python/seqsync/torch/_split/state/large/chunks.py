"""Pickles some entries of a large container, and tells whether they have changed since."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import itertools
import operator
import pickle
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._core.containers import SCALARS
from seqsync.torch._split.sending import contents
from seqsync.torch._split.sending.packing import Packed, is_dense, pack
from seqsync.torch._split.state.paths import mutables_in, shown

_CHUNK_ITEMS = 256, 16, 1  # the shorter ones hold the tail, so that an append changes few items


class Chunk:
    """Holds the `items` of the container at `path`, from the position `start` on.

    A dict has two items for each entry: its key and its value.
    """

    def __init__(self, path: str, start: int, items: list[Any]) -> None:
        self.path = path
        self.start = start
        self.items = items
        self.data = b""  # the pickled items, if they can be sent
        self.containers: dict[str, Any] = {}  # inside the items, by path
        self.opaque: dict[str, Any] = {}  # likewise, the tensors, arrays and generators
        if not SCALARS.issuperset(map(type, items)):
            for inner_path, x in mutables_in(f"{path} from {start} on", tuple(items)):
                (self.opaque if contents.is_opaque(x) else self.containers)[inner_path] = x
        self.tensors = {k: x for k, x in self.opaque.items() if type(x) is Tensor and is_dense(x)}
        self.nbytes = sum(x.nbytes for x in self.tensors.values())
        self.nbytes += sum(x.nbytes for x in self.opaque.values() if isinstance(x, np.ndarray))
        self.has_graph = bool(_needing_gradients(self.opaque.values()))
        self.saved = {path: contents.read(x) for path, x in self.containers.items()}
        self._tables = list(self.containers.values())
        self._dicts = [x for x in self._tables if type(x) is dict]
        self._are_builtin = all(type(x) in (dict, list) for x in self._tables)
        self._flat = list(self._flattened()) if self._are_builtin else []
        self._lengths = list(map(len, self._tables)) if self._are_builtin else []
        self._checksum = 0  # of the opaque objects, as they are in `data`

    @functools.cached_property
    def digest(self) -> bytes:
        return hashlib.blake2b(self.data, digest_size=16).digest()

    def encode(self) -> bool:
        """Pickles the items once. It returns False if some of them belong to this process."""
        if self.data:
            return True
        packed = _packed(self.items)
        if packed is None:
            return False
        elements = list(map(_Elements.of, packed.tensors))
        self.data = pickle.dumps((packed.data, elements, packed.references))
        self._checksum = _checksum(self.opaque.values())
        return True

    @classmethod
    def decode(cls, path: str, start: int, data: bytes, device: torch.device) -> Chunk:
        """Returns a copy of the chunk that has `data`, with `device` in place of its GPU."""
        pickled, elements, devices = pickle.loads(data)
        devices = [device if x.type == device.type else x for x in devices]
        with torch.inference_mode(False):  # a later call may train with them
            tensors = [x.tensor(device) for x in elements]
        for x in _needing_gradients(tensors):
            x.register_hook(functools.partial(_refuse_gradient, path))
        chunk = cls(path, start, Packed(pickled, tensors, devices).unpack())
        chunk.data = data
        chunk._checksum = _checksum(chunk.opaque.values())
        return chunk

    def changed_containers(self) -> list[str]:
        """Returns the paths of the containers inside the items that have other contents now."""
        if self._are_builtin and list(map(len, self._tables)) == self._lengths:
            with contextlib.suppress(RuntimeError):  # another thread has just changed one
                if all(map(operator.is_, self._flattened(), self._flat)):
                    return []
        return [k for k, x in self.containers.items() if not contents.holds(x, self.saved[k])]

    def _flattened(self) -> Iterator[Any]:
        """Yields the entries of all lists and dicts, without Python code for each of them."""
        return itertools.chain(*self._tables, *map(dict.values, self._dicts))

    def has_other_values(self) -> bool:
        """Returns whether an opaque object has changed since the chunk was pickled.

        It reads them all, since PyTorch does not count a write through `.data`.
        """
        return bool(self.data and self.opaque) and _checksum(self.opaque.values()) != self._checksum

    def changed_opaque(self, copy: Chunk) -> list[str]:
        """Returns the paths of the opaque objects that have other values than in `copy`."""
        paths = self.opaque.keys() & copy.opaque.keys()
        return [k for k in paths if _checksum([self.opaque[k]]) != _checksum([copy.opaque[k]])]

    def has_changed(self) -> bool:
        return bool(self.changed_containers()) or self.has_other_values()

    def with_copies_of_graphs(self, copy: Chunk) -> list[Any]:
        """Returns the items, and those of `copy` in place of any that need a gradient."""
        inner = ([y for _, y in mutables_in("", x)] for x in self.items)
        triples = zip(self.items, copy.items, inner, strict=True)
        return [new if _needing_gradients(inside) else x for x, new, inside in triples]


def chunks_of(path: str, saved: Any, earlier: list[Chunk]) -> list[Chunk]:
    """Cuts the `saved` contents of a container into chunks, and reuses the valid `earlier` ones."""
    items = list(itertools.chain(*saved.items())) if isinstance(saved, dict) else saved
    starts = [0]
    for size in _CHUNK_ITEMS:
        starts += range(starts[-1] + size, len(items) + 1, size)
    known = {(x.start, len(x.items)): x for x in earlier}
    chunks = []
    for start, end in itertools.pairwise(starts):
        part = items[start:end]
        chunk = known.get((start, len(part)))
        is_same = chunk is not None and all(map(operator.is_, part, chunk.items))
        if chunk is None or not is_same or chunk.has_changed():
            chunk = Chunk(path, start, part)
        chunks.append(chunk)
    return chunks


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


def _packed(items: list[Any]) -> Packed | None:
    if SCALARS.issuperset(map(type, items)):  # which need no Python code for each
        return Packed(pickle.dumps(items), [], [])
    try:
        packed = pack(items, "an entry", to_send=True)
    except UnsupportedError:
        return None
    return packed if all(type(x) is Tensor for x in packed.tensors) else None


@torch.no_grad()
def _checksum(values: Iterable[Any]) -> int:
    """Stacks equal tensors first, since reading each one alone would take far longer."""
    stacks = defaultdict(list)
    checksum = 0
    for x in values:
        if isinstance(x, Tensor):
            stacks[x.shape, x.dtype, x.device].append(x)
        else:
            data = x.tobytes() if isinstance(x, np.ndarray) else pickle.dumps(x)
            checksum = zlib.crc32(data, checksum)
    for tensors in stacks.values():
        checksum = zlib.crc32(_Elements.of(torch.stack(tensors)).data, checksum)
    return checksum


def _needing_gradients(values: Iterable[object]) -> list[Tensor]:
    return [x for x in values if isinstance(x, Tensor) and x.requires_grad]


def _refuse_gradient(path: str, grad: Tensor | None) -> None:
    if grad is not None and grad.any():
        raise UnsupportedError(
            f"the model's result depends on an entry of {shown(path)}, which needs a gradient and "
            "is in a large container; detach it, or pass it as an argument"
        )
