"""A session with its registered layers, and the step that it has open in the C library."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from seqsync import _c
from seqsync._session import Session
from seqsync.errors import UnsupportedError
from seqsync.torch._group import Group
from seqsync.torch._layout import Layout
from seqsync.torch._mask import Mask, describe
from seqsync.torch._memory import borrow

PLACEMENTS = {"auto": 0, "contiguous": 1, "zigzag": 2, "whole": 4, "measured": 5}
SPLITS = {"auto": 0, "keys": 1, "heads": 2, "queries": 3}


@dataclass(frozen=True)
class Layer:
    """The shape of one attention call or halo exchange."""

    heads: int
    kv_heads: int
    dim: int
    mask: Mask | None = None  # None: the masks of the batch
    cross: bool = False
    halo: bool = False
    staged: bool = False  # computed by PyTorch's kernels from K/V in host memory
    split: str = "auto"


@dataclass(frozen=True)
class Batch:
    lengths: Sequence[int]
    masks: Sequence[Mask]
    context_lengths: Sequence[int]
    placement: str


def spaces(layers: Sequence[Layer]) -> dict[tuple[Mask, bool], int]:
    """Gives each mask or halo that is not the batch's own one of the two spare C spaces."""
    distinct = dict.fromkeys((layer.mask, layer.halo) for layer in layers if layer.mask)
    if len(distinct) > 2:
        raise UnsupportedError(
            "a model may use at most 2 different halos or layer masks besides the mask of its "
            "batch; give its convolutions or sliding windows the same width"
        )
    return {key: _c.SPACE_TOKENS_2 + i for i, key in enumerate(distinct)}


@dataclass
class Exchange:
    """A registered layer of a job."""

    job: Job
    index: int
    layer: Layer
    shape: _c.ExchangeShape = field(repr=False)

    def call(self, name: str, *arguments: Any) -> None:
        self.job.session.call(name, self.job.step, self.index, *arguments)

    def buffers(self, rows: int) -> list[Tensor]:
        """This rank's K and V in shared memory."""
        k, v = ctypes.c_void_p(), ctypes.c_void_p()
        self.call("kv_buffer", ctypes.byref(k), ctypes.byref(v))
        shape = (rows, self.layer.kv_heads, self.layer.dim)
        return [borrow(plane.value, shape, torch.float32) for plane in (k, v)]


class Job:
    layout: Layout  # of the open step

    def __init__(
        self, name: str, layers: Sequence[Layer] = (), buckets: Sequence[_c.BucketShape] = ()
    ) -> None:
        self.layers = list(layers)
        self.step = ctypes.c_void_p()
        self._spaces = spaces(layers)
        self._shapes = [self._shape(layer) for layer in layers]
        self._unused: list[int] = []
        self.session = Session(name, self._shapes, buckets)

    def _shape(self, layer: Layer) -> _c.ExchangeShape:
        shape = _c.ExchangeShape(heads_kv=layer.kv_heads, head_dim=layer.dim)
        if layer.cross:
            shape.space = _c.SPACE_CONTEXT
        elif layer.mask:
            shape.space = self._spaces[layer.mask, layer.halo]
            if layer.halo:
                shape.window_left, shape.window_right = layer.mask.first, layer.mask.second
        elif not layer.staged:
            shape.heads, shape.split = layer.heads, SPLITS[layer.split]
        return shape

    def begin(self, batch: Batch, group: Group) -> None:
        """Has the batch planned. Collective."""
        layer_masks = {space: mask for (mask, halo), space in self._spaces.items() if not halo}
        described = describe(batch.lengths, batch.context_lengths, batch.masks, layer_masks)
        described.placement = PLACEMENTS[batch.placement]
        self.session.call(
            "step_begin", self.session, ctypes.byref(described), ctypes.byref(self.step)
        )
        self._unused = list(range(len(self.layers)))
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

    def take(self, layer: Layer) -> Exchange | None:
        """An exchange for `layer` that this step has not used yet."""
        for index in self._unused:
            if self.layers[index] == layer:
                self._unused.remove(index)
                return Exchange(self, index, layer, self._shapes[index])
        return None

    def commit(self, loss: float) -> None:
        report = _c.Attestation(ctypes.sizeof(_c.Attestation), len(self.layout.mine), -1, loss=loss)
        step, self.step = self.step, ctypes.c_void_p()
        self.session.call("step_commit", step, ctypes.byref(report), None)


def _read_chunks(address: int | None, count: int) -> list[tuple[int, int]]:
    chunks = (_c.Chunk * count).from_address(address) if address else ()
    return [(chunk.first, chunk.count) for chunk in chunks]


def _indices(chunks: Sequence[tuple[int, int]]) -> Tensor:
    return torch.cat([torch.arange(a, a + n, device="cpu") for a, n in chunks or [(0, 0)]])
