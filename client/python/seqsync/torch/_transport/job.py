"""A session with its registered layers, and the step that it has open in the C library."""

from __future__ import annotations

import ctypes
import itertools
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from seqsync import _c
from seqsync._session import Session
from seqsync.errors import UnsupportedError
from seqsync.torch._plan.mask import Mask, describe
from seqsync.torch._transport.group import SUMMABLE, Group
from seqsync.torch._transport.layout import Layout
from seqsync.torch._transport.memory import borrow

PLACEMENTS = {"auto": 0, "contiguous": 1, "zigzag": 2, "whole": 4, "measured": 5}
SPLITS = {"auto": 0, "keys": 1, "heads": 2, "queries": 3}


@dataclass(frozen=True)
class Layer:
    """The shape of one attention call."""

    heads: int
    kv_heads: int
    dim: int
    value_dim: int
    dtype: torch.dtype
    mask: Mask | None = None  # None: the masks of the batch
    cross: bool = False
    staged: bool = False  # computed by PyTorch's kernels from K/V in host memory
    split: str = "auto"


@dataclass(frozen=True)
class Batch:
    lengths: Sequence[int]
    masks: Sequence[Mask]
    context_lengths: Sequence[int]
    placement: str


@dataclass(frozen=True)
class Published:
    """K and V that are in shared memory."""

    job: Job
    index: int
    layer: _c.Layer
    number: int


_publications = itertools.count()


class Job:
    """All layers are transient: K and V stay in shared memory until the next ones are published."""

    layout: Layout  # of the open step

    def __init__(self, session: Session) -> None:
        self.step = ctypes.c_void_p()
        self.batch: Batch | None = None  # of the open step
        self.layers: dict[Layer, list[int]] = {}
        self.published: Published | None = None
        self._spaces: dict[Mask, int] = {}
        self.session = session

    def _describe(self, layer: Layer) -> _c.Layer:
        shape = _c.ExchangeShape(heads_kv=layer.kv_heads, head_dim=layer.dim)
        if layer.cross:
            shape.space = _c.SPACE_CONTEXT
        elif layer.mask:
            if layer.mask not in self._spaces and len(self._spaces) == 2:
                raise UnsupportedError(
                    "a model may use at most 2 different layer masks besides the mask of its "
                    "batch; give its sliding windows the same width"
                )
            shape.space = self._spaces.setdefault(layer.mask, _c.SPACE_TOKENS_2 + len(self._spaces))
        elif not layer.staged:
            shape.heads, shape.split = layer.heads, SPLITS[layer.split]
        return _c.Layer(ctypes.sizeof(_c.Layer), shape, SUMMABLE[layer.dtype], layer.value_dim, 1)

    def add(self, layer: Layer, count: int) -> None:
        """Registers `layer` until there are `count` of it. Collective, between steps."""
        missing, first = count - len(self.layers.get(layer, ())), ctypes.c_uint32()
        if missing > 0:
            described = ctypes.byref(self._describe(layer))
            self.session.call(
                "session_add_layers", self.session, described, missing, ctypes.byref(first)
            )
            self.layers.setdefault(layer, []).extend(range(first.value, first.value + missing))

    def begin(self, batch: Batch, group: Group) -> None:
        """Has the batch planned. Collective."""
        layer_masks = {space: mask for mask, space in self._spaces.items()}
        described = describe(batch.lengths, batch.context_lengths, batch.masks, layer_masks)
        described.placement = PLACEMENTS[batch.placement]
        self.session.call(
            "step_begin", self.session, ctypes.byref(described), ctypes.byref(self.step)
        )
        self.batch = batch
        self.layout = Layout.of_ranks(group, _indices(self.chunks()), sum(batch.lengths))

    def chunks(self) -> list[tuple[int, int]]:
        """The first global index and the length of each token range of this rank."""
        count = ctypes.c_uint32()
        address = self.session.query("step_chunks", self.step, _c.SPACE_TOKENS, ctypes.byref(count))
        return _read_chunks(address, count.value)

    def temporal_indices(self) -> Tensor:
        """The tokens of this rank in the temporal layout. Collective."""
        address, count, rows = ctypes.c_void_p(), ctypes.c_uint32(), ctypes.c_int64()
        self.session.call("places_chunks", self.step, *map(ctypes.byref, (address, count, rows)))
        return _indices(_read_chunks(address.value, count.value))

    def publish(self, layer: Layer, call: int, k: Tensor, v: Tensor) -> Published:
        """Replaces the published K and V. `call` counts the step's calls of `layer`."""
        index = self.layers[layer][call % len(self.layers[layer])]
        planes = ctypes.c_void_p(), ctypes.c_void_p()
        with self.session.lock:
            self.release()
            self.session.call("layer_buffer", self.step, index, *map(ctypes.byref, planes))
            for plane, x in zip(planes, (k, v), strict=True):
                borrow(plane.value, tuple(x.shape), layer.dtype).copy_(x.detach())
            self.session.call("kv_publish", self.step, index)
        self.published = Published(self, index, self._describe(layer), next(_publications))
        return self.published

    def release(self) -> None:
        published, self.published = self.published, None
        if published:
            self.session.call("layer_release", self.step, published.index)

    def commit(self, loss: float) -> None:
        report = _c.Attestation(ctypes.sizeof(_c.Attestation), len(self.layout.mine), -1, loss=loss)
        step, self.step = self.step, ctypes.c_void_p()
        self.batch = self.published = None
        self.session.call("step_commit", step, ctypes.byref(report), None)


def _read_chunks(address: int | None, count: int) -> list[tuple[int, int]]:
    chunks = (_c.Chunk * count).from_address(address) if address else ()
    return [(chunk.first, chunk.count) for chunk in chunks]


def _indices(chunks: Sequence[tuple[int, int]]) -> Tensor:
    return torch.cat([torch.arange(a, a + n, device="cpu") for a, n in chunks or [(0, 0)]])
