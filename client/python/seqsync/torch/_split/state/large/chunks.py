"""Pickles some entries of a large container, and tells whether they have changed since."""

from __future__ import annotations

import functools
import hashlib
import itertools
import operator
import pickle
import zlib
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._core.containers import SCALARS
from seqsync.torch._internals import compat
from seqsync.torch._models.sending import contents
from seqsync.torch._models.sending.packing import Packed, SentLate, pack
from seqsync.torch._split.state.reach import mutables_in, shown

_CHUNK_ITEMS = 256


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
        self.nbytes = sum(getattr(x, "nbytes", 0) for x in self.opaque.values())
        self.has_graph = bool(_needing_gradients(self.opaque.values()))
        self.saved = {path: contents.read(x) for path, x in self.containers.items()}
        self._counts: dict[str, int] = {}  # of the writes to each tensor
        self._checksums: dict[str, int] = {}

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
        self._note_values(packed.tensors, elements)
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
        chunk._note_values(tensors, elements)
        return chunk

    def _note_values(self, tensors: list[Tensor], elements: list[_Elements]) -> None:
        known = {id(x): zlib.crc32(y.data) for x, y in zip(tensors, elements, strict=True)}
        for path, x in self.opaque.items():
            self._checksums[path] = known[id(x)] if id(x) in known else _checksum(x)
            if isinstance(x, Tensor):
                self._counts[path] = compat.write_count(x)

    def changed_containers(self) -> list[str]:
        """Returns the paths of the containers inside the items that have other contents now."""
        return [k for k, x in self.containers.items() if not contents.holds(x, self.saved[k])]

    def changed_opaque(self, reads_tensors: bool) -> list[str]:
        """Does the same for the opaque objects, if the chunk is pickled.

        PyTorch counts the writes to a tensor, except those through `.data`. Only reading the tensor
        shows these.
        """
        opaque = self.opaque
        counted = [k for k, count in self._counts.items() if compat.write_count(opaque[k]) != count]
        to_read = self._checksums if reads_tensors else self._checksums.keys() - self._counts.keys()
        return counted + [k for k in to_read if _checksum(opaque[k]) != self._checksums[k]]

    def has_changed(self, reads_tensors: bool) -> bool:
        return bool(self.changed_containers() or self.changed_opaque(reads_tensors))

    def with_copies_of_graphs(self, copy: Chunk) -> list[Any]:
        """Returns the items, and those of `copy` in place of any that need a gradient."""
        inner = ([y for _, y in mutables_in("", x)] for x in self.items)
        triples = zip(self.items, copy.items, inner, strict=True)
        return [new if _needing_gradients(inside) else x for x, new, inside in triples]


def chunks_of(path: str, saved: Any, earlier: list[Chunk], reads_tensors: bool) -> list[Chunk]:
    """Cuts the `saved` contents of a container into chunks, and reuses the valid `earlier` ones.

    Each item after the last full chunk is a chunk of its own, so an append changes no chunk.
    """
    items = list(itertools.chain(*saved.items())) if isinstance(saved, dict) else saved
    tail = len(items) - len(items) % _CHUNK_ITEMS
    starts = [*range(0, tail, _CHUNK_ITEMS), *range(tail, len(items) + 1)]
    known = {(x.start, len(x.items)): x for x in earlier}
    chunks = []
    for start, end in itertools.pairwise(starts):
        part = items[start:end]
        chunk = known.get((start, len(part)))
        is_same = chunk is not None and all(map(operator.is_, part, chunk.items))
        if chunk is None or not is_same or chunk.has_changed(reads_tensors):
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
    are_plain = all(type(x) is Tensor or isinstance(x, SentLate) for x in packed.tensors)
    return packed if are_plain else None


def _checksum(x: Any) -> int:
    if isinstance(x, Tensor):
        return zlib.crc32(_Elements.of(x).data)
    return zlib.crc32(x.tobytes() if isinstance(x, np.ndarray) else pickle.dumps(x))


def _needing_gradients(values: Iterable[object]) -> list[Tensor]:
    return [x for x in values if isinstance(x, Tensor) and x.requires_grad]


def _refuse_gradient(path: str, grad: Tensor | None) -> None:
    if grad is not None and grad.any():
        raise UnsupportedError(
            f"the model's result depends on an entry of {shown(path)}, which needs a gradient and "
            "is in a large container; detach it, or pass it as an argument"
        )
