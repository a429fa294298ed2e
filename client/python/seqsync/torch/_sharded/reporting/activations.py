"""Counts what a call keeps for its backward pass, and estimates what one process would keep.

It reads the finished autograd graph. Hooks on saved tensors would displace those of the script,
and turn off autograd's version checks. Any other tensor of the call counts if it is still alive at
its end, whether an output, an attribute or an object that a checkpoint keeps refers to it.
"""

from __future__ import annotations

import bisect
import contextlib
import dataclasses
import itertools
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node, saved_tensors_hooks

from seqsync._graphs import walk
from seqsync.torch._core.attention import kept
from seqsync.torch._core.averaging import owners
from seqsync.torch._core.gpu.allocator import allocator_bytes
from seqsync.torch._internals import compat
from seqsync.torch._sharded.logits.head_chunks import chunk_rows
from seqsync.torch._sharded.reporting.footprint import (
    Cause,
    Footprint,
    LossMemory,
    StorageRef,
    Totals,
    WholeCall,
    WholeTensor,
)

# Of the bytes that a checkpointed layer creates, about this share exists at the peak of its
# backward pass. It is that of a decoder layer with a gated MLP.
_RECOMPUTED_SHARE = 2 / 3
_GATED_MLP = 1, 1, -1, 1, 1, -3  # the inner tensors that it creates and frees

WHOLE = Cause(
    "whole inputs and code that runs on plain tensors",
    "inputs stay whole; if the model builds a large mask, do that only once for all layers, and "
    "run all layers inside one call of its forward method",
)


@dataclasses.dataclass
class Value:
    """The memory of a tensor in one process. A rank may have it in several layouts."""

    nbytes: float
    cause: Cause
    counted: float = 0

    def count(self, nbytes: float) -> float:
        """Counts up to `nbytes` more of it as kept, and returns how many."""
        added = min(nbytes, self.nbytes - self.counted)
        self.counted += added
        return added


class Span(NamedTuple):
    """The autograd nodes from the end of the previous span to the sequence number `end`."""

    end: int
    scale: float = 1  # all tokens over those that this rank has computed
    cause: Cause = WHOLE
    operands: list[Value] | None = None  # of a rule, whose own tensors stand for them
    further: Sequence[Value] = ()  # that one process keeps for the operator, and a rank need not


class Measurement:
    """Measures the activations of one outermost call. It keeps no tensor alive."""

    def __init__(self, model: nn.Module, predicts: bool = False) -> None:
        self._predicts = predicts  # the memory of later calls will follow from it
        self.in_operator = False
        self.has_results = False  # new tensors are those of an operator, and not inputs of the call
        self.deferred_head: tuple[int, int] | None = None  # of the call, at its end
        self._start = compat.next_node_number()
        self._attention_before = kept.extra_bytes()
        self._spans: list[Span] = []
        self._values: dict[StorageRef, Value] = {}
        self._kept: dict[StorageRef, tuple[int, Span]] = {}
        self._gathers: dict[StorageRef | None, Cause] = {}  # that have made those whole
        self._created: dict[StorageRef, int] = {}  # by the call, with their bytes
        self._unmasked: dict[int, tuple[int, int]] = {}  # pairs and repeated bytes, by their span
        self._layer = Totals()
        self._whole = WholeCall()
        self._largest_whole = WholeTensor()
        self._device = torch.device("cuda" if torch.cuda.is_initialized() else "cpu")
        self._peak = allocator_bytes(self._device, "allocated", "peak")
        self._largest_rise = 0, ""  # of that peak, and its place
        self._losses: dict[torch.Size, LossMemory] = {}  # by the shape of the head
        self._weights = {storage_of(x) for x in (*model.parameters(), *model.buffers())}
        self._weight_shapes = {tuple(sorted(shape)) for shape, _ in owners.shaped_weights(model)}

    def record(
        self, x: Tensor, scale: float = 1, cause: Cause = WHOLE, copies: Iterable[Tensor] = ()
    ) -> Value:
        """One process has `x` too, `scale` times as large, but not its `copies`."""
        storage = storage_of(x)
        if isinstance(x, nn.Parameter):
            self._weights.add(storage)
        if storage is None or storage in self._weights:
            return Value(0, cause)
        if storage not in self._values:
            nbytes = x.untyped_storage().nbytes()
            if scale == 1:
                self.note_whole(x)
            self._values[storage] = Value(nbytes * scale, cause)
            if scale > 1 or self.has_results:
                self._created[storage] = nbytes
                self._whole.add(nbytes * scale)
                weakref.finalize(x.untyped_storage(), self._whole.add, -nbytes * scale)
                if x.requires_grad:
                    self._note_gradient(nbytes * scale)
        value = self._values[storage]
        for copy in copies:
            if (copied := storage_of(copy)) and copied not in self._values:
                self._values[copied] = value
                self._created[copied] = copy.untyped_storage().nbytes()
                value.cause = cause
        return value

    def note_whole(self, x: Tensor) -> None:
        if self._storage_of_activation(x):
            nbytes = min(x.nbytes, x.untyped_storage().nbytes())
            self._largest_whole = max(self._largest_whole, WholeTensor(nbytes, tuple(x.shape)))

    def note_peak(self, place: Callable[[], str]) -> None:
        """Follows an operator. Only the allocator sees the plain code since the previous one."""
        earlier = self._peak
        self._peak = allocator_bytes(self._device, "allocated", "peak")
        if self._peak - earlier > self._largest_rise[0]:
            self._largest_rise = self._peak - earlier, place()

    def record_inner(self, nbytes: int, has_gradients: bool) -> None:
        """Notes a module on plain shards, whose inner tensors have `nbytes` in one process."""
        for count in _GATED_MLP:
            self._whole.add(count * nbytes)
        self._note_gradient(nbytes * has_gradients)

    def record_sdpa(self, query: Tensor, key: Tensor, has_mask: bool, repeated: int) -> None:
        """With a mask, transformers would copy K/V to so many `repeated` bytes."""
        keys = key.shape[:-3].numel() * key.shape[-2]
        self._whole.keys = max(self._whole.keys, keys)
        self._whole.pairs = max(self._whole.pairs, keys * query.shape[-2])
        if not has_mask:  # A later batch may have padding, and then saves more.
            self._unmasked[len(self._spans)] = keys * query.shape[-2], repeated

    def _note_gradient(self, nbytes: float) -> None:
        self._whole.largest_gradient = max(self._whole.largest_gradient, nbytes)

    def discard(self, x: Tensor) -> None:
        """Notes that `x` is freed when the call returns, unless autograd has saved it."""
        if storage := storage_of(x):
            self._created.pop(storage, None)

    def record_logits(self, elements: int, weights: Sequence[Tensor], is_cast: bool) -> None:
        """Notes that a linear layer has deferred its result, and has copied its `weights`."""
        self._weights.update(map(storage_of, weights))
        weight = weights[0]
        classes, width = weight.shape
        rows = chunk_rows(sys.maxsize, classes, width, weight.device)
        loss = LossMemory(classes, width, weight.nbytes, weight.requires_grad, rows)
        loss = self._losses.setdefault(weight.shape, loss)
        if loss.elements and is_cast and not weight.requires_grad:
            loss.further_casts += 1
        loss.elements += elements
        loss.largest = max(loss.largest, elements)

    def largest_head(self) -> tuple[int, int] | None:
        """Returns the shape of a head that was deferred, even if a hook has computed it since."""
        return max(((x.classes, x.width) for x in self._losses.values()), default=None)

    @contextlib.contextmanager
    def checkpointed(self) -> Iterator[None]:
        """Surrounds code whose activations the backward pass will compute again."""
        start = len(self._created)
        first_span = len(self._spans)
        created = self._whole.created
        hooks = compat.saved_tensors_hooks() if self._predicts and torch.is_grad_enabled() else None
        with self._noting_saved(hooks) as saved:
            yield
        further = (value for span in self._spans[first_span:] for value in span.further)
        layer = Totals(in_one_process=sum(value.nbytes for value in further))
        for_attention = layer.in_one_process
        seen = set()
        for storage, nbytes in itertools.islice(self._created.items(), start, None):
            value = self._values[storage]
            whole = 0 if id(value) in seen else value.nbytes
            seen.add(id(value))
            layer.count(
                int(nbytes * _RECOMPUTED_SHARE), int(whole * _RECOMPUTED_SHARE), value.cause
            )
        self._layer = self._layer.followed_by(layer)
        if hooks:
            sizes = list(itertools.starmap(self._whole_bytes, saved.items()))
            recomputed = sum(sizes)
        else:  # The first run of a reentrant checkpoint saves nothing, so all its tensors count.
            sizes = [self._values[x].nbytes for x in itertools.islice(self._created, start, None)]
            recomputed = self._whole.created - created
        self._note_gradient(max(sizes, default=0))
        self._whole.recomputed = max(self._whole.recomputed, for_attention + recomputed)

    @contextlib.contextmanager
    def _noting_saved(
        self, hooks: tuple[Any, Any] | None
    ) -> Iterator[dict[StorageRef, tuple[int, int]]]:
        """Yields the tensors that a checkpoint's hook drops, with their bytes and their span."""
        saved: dict[StorageRef, tuple[int, int]] = {}
        if hooks is None:
            yield saved
            return

        @compat.uncompiled
        def pack(x: Tensor) -> object:
            if (storage := self._storage_of_activation(x)) and storage not in self._kept:
                saved[storage] = x.untyped_storage().nbytes(), len(self._spans)
            return hooks[0](x)

        with contextlib.ExitStack() as stack:
            # Without the marks of the checkpoint's hook, a selective checkpoint refuses this one.
            for name, mark in getattr(hooks[0], "__dict__", {}).items():
                if not hasattr(pack, name):
                    setattr(pack, name, mark)
                    stack.callback(delattr, pack, name)
            stack.enter_context(saved_tensors_hooks(pack, hooks[1]))
            yield saved
        self.end_span()

    def _whole_bytes(self, storage: StorageRef, place: tuple[int, int]) -> float:
        nbytes, span = place
        value = self._values.get(storage)
        return value.nbytes if value else nbytes * self._spans[span].scale

    def record_empty(self, shard: Tensor, nbytes: int, cause: Cause) -> Value:
        """One process has `nbytes` in place of this empty `shard`."""
        value = self.record(shard, cause=cause)
        value.nbytes = max(value.nbytes, nbytes)
        return value

    def end_span(
        self,
        scale: float = 1,
        cause: Cause = WHOLE,
        operands: list[Value] | None = None,
        further: Sequence[Value] = (),
    ) -> None:
        self._spans.append(Span(compat.next_node_number(), scale, cause, operands, further))

    def keep(self, x: Tensor, span: Span | None = None) -> None:
        """Counts `x` as kept for the backward pass, unless it is a weight."""
        if storage := self._storage_of_activation(x):
            self._kept.setdefault(storage, (x.untyped_storage().nbytes(), span or Span(0)))

    def _storage_of_activation(self, x: Tensor) -> StorageRef | None:
        """Autocast and FSDP make copies of weights, which may be saved transposed."""
        storage = storage_of(x)
        is_copy = storage not in self._values and tuple(sorted(x.shape)) in self._weight_shapes
        return None if is_copy or storage in self._weights else storage

    def finish(self, outputs: Iterable[Tensor]) -> Footprint:
        """Counts what the graph of `outputs` keeps."""
        self.end_span()
        attentions: dict[int, Sequence[Value]] = {}  # by the end of their span
        is_partial = False
        spans = self._spans_of_nodes(outputs)
        gathers = _gathers_behind(spans)
        for node, span in spans.items():
            saved = compat.saved_by(node)
            if saved is None:
                is_partial = True
                continue
            if saved and span.further:  # inside a checkpoint, one process keeps nothing either
                attentions[span.end] = span.further
            self._keep_for(node, saved, span, gathers)
        further = list(itertools.chain(*attentions.values()))
        footprint = Footprint(self._totals(further), layer=self._layer)
        footprint.kept_attention = kept.extra_bytes() - self._attention_before
        footprint.is_partial = is_partial
        footprint.largest_whole = self._largest_whole
        self.note_peak(lambda: "the return from the model's forward method")
        _, footprint.place_of_peak = self._largest_rise
        footprint.freed = sum(nbytes for x, (nbytes, _) in self._kept.items() if x() is None)
        footprint.counted = {*self._kept, *filter(None, self._weights)}
        footprint.losses = [x for shape, x in self._losses.items() if shape == self.deferred_head]
        for storage, nbytes in self._created.items():
            if storage() is not None and storage not in footprint.counted:
                value = self._values[storage]
                footprint.other.count(nbytes, value.count(value.nbytes), value.cause)
                footprint.counted.add(storage)
        freed = (self._values[x].counted for x in self._kept if x() is None and x in self._values)
        footprint.whole = dataclasses.replace(self._whole, saved_attentions=len(attentions))
        for index, (pairs, repeated) in self._unmasked.items():
            if self._spans[index].end in attentions:
                footprint.whole.unmasked_pairs += pairs
                footprint.whole.unrepeated_bytes += repeated
        footprint.whole.kept = (footprint.saved + footprint.other).in_one_process - sum(freed)
        return footprint

    def _spans_of_nodes(self, outputs: Iterable[Tensor]) -> dict[Node, Span]:
        ends = [span.end for span in self._spans]
        nodes = _nodes(outputs, range(self._start, ends[-1]))
        return {x: self._spans[bisect.bisect(ends, compat.node_number(x))] for x in nodes}

    def _keep_for(
        self, node: Node, saved: list[Tensor], span: Span, gathers: dict[Node, Cause]
    ) -> None:
        # A custom function may also keep tensors as attributes of its context.
        attributes = compat.tree_leaves(getattr(node, "__dict__", {}))
        for x in (*saved, *(x for x in attributes if isinstance(x, Tensor))):
            self.keep(x, span)
            if gather := gathers.get(x.grad_fn or node):
                self._gathers[storage_of(x)] = gather

    def _totals(self, further: list[Value]) -> Totals:
        totals = Totals()
        # Known values come first, so that a rule's copy of one does not count it again.
        for storage in sorted(self._kept, key=lambda storage: storage not in self._values):
            nbytes, span = self._kept[storage]
            value = self._values.get(storage)
            whole = value.count(value.nbytes) if value else _count_internal(nbytes, span)
            cause = value.cause if value else span.cause
            if cause is WHOLE:
                cause = self._gathers.get(storage, WHOLE)
            totals.count(nbytes, whole, cause)
        totals.in_one_process += sum(value.count(value.nbytes) for value in further)
        return totals


class _Measuring(threading.local):
    current: Measurement | None = None


measuring = _Measuring()


def _gathers_behind(spans: dict[Node, Span]) -> dict[Node, Cause]:
    """Returns the nodes that follow from a gather with no operator on shards in between."""
    gathers: dict[Node, Cause] = {}
    if not any(span.cause.is_gather for span in spans.values()):
        return gathers
    for node in sorted(spans, key=compat.node_number):
        cause = spans[node].cause
        if cause is WHOLE:
            cause = next((gathers[x] for x, _ in node.next_functions if x in gathers), WHOLE)
        if cause.is_gather:
            gathers[node] = cause
    return gathers


def _count_internal(nbytes: int, span: Span) -> float:
    """Returns what one process keeps in place of a tensor that never leaves its operator."""
    whole = nbytes * span.scale
    if span.operands is None:
        return whole
    counted = 0.0
    for value in (*span.operands, *span.further):
        counted += value.count(whole - counted)
    return counted


def storage_of(x: Tensor) -> StorageRef | None:
    if type(x) not in (Tensor, nn.Parameter) or x.layout != torch.strided or x.is_nested:
        return None
    try:
        return weakref.ref(x.untyped_storage())
    except NotImplementedError:  # a tensor of torch.func
        return None


def _nodes(outputs: Iterable[Tensor], numbers: range) -> Iterator[Node]:
    """Yields the autograd nodes behind `outputs` whose sequence numbers are in `numbers`."""
    return walk((x.grad_fn for x in outputs), lambda node: compat.node_number(node) in numbers)
