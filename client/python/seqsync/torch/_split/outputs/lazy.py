"""Defines a tensor whose values are elsewhere, in shards or in host memory, until they are read.

states = model(x).hidden_states     # none has memory on the GPU
states[3][0].detach().float().cpu() # nor does this need any
states[-1].mean()                   # loads that one
states[-1].mul_(2)                  # gives it memory of its own, for good
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync import _patches
from seqsync.torch._internals import compat
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.tensor import Uncomputed, full_tensor
from seqsync.torch._split.outputs.methods import (
    READ_MEMORY,
    RUN_BACKWARD,
    WithoutMemory,
    name_of,
    run_backward,
    view_like,
)
from seqsync.torch._split.sending.packing import SentLate

aten = torch.ops.aten
HOST = torch.device("cpu")

_NO_MEMORY = (
    "native code needs the memory of a large output, which seqsync has not loaded yet. Pass "
    "x.contiguous() in the place of x"
)
# These usually precede code that needs a plain tensor, as in `y.data = x.data`.
_GIVE_PLAIN = "data", "contiguous", "record_stream"


class Source:
    """Holds values that never change, in one dense block of memory."""

    is_on_host = False
    is_borrowed = False  # for a turn; a lazy view or conversion would keep it alive after that

    def read(self, device: torch.device) -> Tensor:
        """Returns them on the tensor's own device or on the host. Nothing may write to them."""
        raise NotImplementedError


class Computed(Source):
    """Gets its values from a function."""

    def __init__(self, compute: Callable[[torch.device], Tensor], is_on_host: bool = False) -> None:
        self._compute = compute
        self.is_on_host = is_on_host

    def read(self, device: torch.device) -> Tensor:
        return self._compute(device)


@dataclasses.dataclass
class _Memory:
    """Holds what a tensor shares with its views."""

    values: Source | Tensor  # the latter once something may write to them
    elements: int
    direct_uses: int = 0  # after each, something may have written to them unseen


class LazyTensor(WithoutMemory, SentLate):
    """Stands for a tensor that has no memory on its device yet."""

    no_memory = _NO_MEMORY
    memory: _Memory
    copy: Tensor | None = None  # of a view, which spares loading all the memory until a write

    @staticmethod
    def of(source: Source, geometry: Tensor, device: torch.device) -> LazyTensor:
        return _make(_Memory(source, geometry.numel()), geometry, device)

    def untyped_storage(self) -> torch.UntypedStorage:
        """Runs no operator once it has memory, since a compiler asks the base of each view."""
        values = self.memory.values
        return (values if isinstance(values, Tensor) else self.stored()).untyped_storage()

    def snapshot(self) -> Source:
        """Returns its present values, with the strides of its clone."""
        values = self.memory.values
        if isinstance(values, Tensor) or self.copy is not None:
            return Computed(self._read(self.device).clone().to)
        if self._is_whole:
            return values
        return Computed(functools.partial(_convert, values, self.geometry, {}))

    @property
    def _is_whole(self) -> bool:
        is_dense = torch.empty_like(self.geometry).stride() == self.geometry.stride()
        return is_dense and self.geometry.numel() == self.memory.elements

    def _read(self, device: torch.device) -> Tensor:
        values = self.memory.values
        if isinstance(values, Tensor):
            return view_like(values, self.geometry)
        if isinstance(self.copy, LazyTensor):
            return self.copy._read(device)
        if self.copy is not None:
            return computed(self.copy).to(device)
        return view_like(_load(values, device), self.geometry)

    def stored(self, reader: str = "") -> Tensor:
        """Returns values that may be written. The first call copies them for all views."""
        memory = self.memory
        memory.direct_uses += 1
        if isinstance(memory.values, Source):
            with torch.inference_mode(False), compat.outside_transforms():
                memory.values = _load(memory.values, self.device).clone()
            if self.is_cuda:  # the script cannot know that another stream would have to wait
                torch.cuda.current_stream(self.device).synchronize()
        return self._read(self.device)

    def become(self, value: Tensor) -> None:
        memory = _Memory(value, value.numel())
        with compat.without_subclasses(), torch.inference_mode(self.is_inference()):
            self.data = _make(memory, value, value.device)
        self.geometry = value
        self.memory = memory

    @classmethod
    @compat.uncompiled
    def __torch_function__(
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = compat.all_options(func, kwargs)
        if func in RUN_BACKWARD:
            return run_backward(func, args, kwargs)
        name = name_of(func)
        is_method = bool(args) and isinstance(args[0], LazyTensor)
        if is_method and name == "data=":
            return args[0].become(full_tensor(computed(args[1])).detach())
        if is_method and name == "contiguous" and not args[0].is_contiguous(**kwargs):
            with compat.without_subclasses():  # a copy needs only the values of this view
                return computed(func(*args, **kwargs))
        if is_method and (name in READ_MEMORY or name in _GIVE_PLAIN):
            x, *rest = args
            plain = x.computed() if name in _GIVE_PLAIN else x.for_method(name)
            return func(plain, *rest, **kwargs)
        if any(kind not in (LazyTensor, Tensor) for kind in types):  # whose rules need plain ones
            args, kwargs = compat.tree_map_only(LazyTensor, computed, (args, kwargs))
            return func(*args, **kwargs)
        with compat.without_subclasses():
            return func(*args, **kwargs)

    @classmethod
    @compat.uncompiled
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        with compat.without_subclasses():
            result = NotImplemented
            if func.is_view and func is not aten.detach.default:
                result = func.decompose(*args, **kwargs)  # autograd does so, but for inference
            if result is NotImplemented:
                result = _run_without_loading(func, args, kwargs)
            return _run(func, args, kwargs) if result is NotImplemented else result


def computed(x: Tensor) -> Tensor:
    """Returns a lazy tensor or deferred logits as a plain tensor, and any other as it is."""
    return x.computed() if isinstance(x, Uncomputed) else x


@functools.cache
def watch_direct_reads() -> None:
    """Loads a lazy tensor for code that takes its memory without asking the subclass.

    It must not be called in a split call, which has its own patch of `Tensor.data`.
    """
    _patches.data_assignment(_assigned_data, compat.never_begins_graph)


@compat.outside_graphs
def _assigned_data(x: Tensor, value: Tensor) -> Tensor:
    return value if isinstance(x, Uncomputed) else computed(value)


def _make(memory: _Memory, geometry: Tensor, device: torch.device) -> LazyTensor:
    x = LazyTensor.like(geometry, device)
    x.memory = memory
    return x


@compat.unrecorded
def _load(source: Source, device: torch.device) -> Tensor:
    with torch.inference_mode(False), torch.no_grad(), compat.outside_transforms():
        return operand_log.paused(lambda: source.read(device))


def _convert(
    source: Source, geometry: Tensor, options: dict[str, Any], device: torch.device
) -> Tensor:
    result: Tensor = view_like(source.read(device), geometry).to(**options, copy=True)
    return result


def _source_of(x: object) -> Source | None:
    values = x.memory.values if isinstance(x, LazyTensor) else None
    return values if isinstance(values, Source) else None


def _run_without_loading(operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Handles views and copies, which frameworks make of all outputs, read or not."""
    x, *rest = args
    schema = compat.schema_of(operator)
    name = schema.name
    if name == "aten::copy_" and type(x) is Tensor and (source := _source_of(rest[0])):
        return x.copy_(rest[0]._read(HOST)) if source.is_on_host else NotImplemented
    if operator is aten.detach.default:  # whose result must have the same class
        return _views_of(x, x.geometry, Tensor.detach)
    source = _source_of(x)
    if source is None or schema.is_mutable or not name.startswith("aten::"):
        return NotImplemented
    device = kwargs.get("device") or x.device
    if name.startswith("aten::new_") or name.endswith("_like"):
        return operator(x.geometry, *rest, **kwargs | {"device": device})
    if source.is_borrowed and (name != "aten::clone" or kwargs.get("memory_format")):
        return NotImplemented
    if operator.is_view and not any(isinstance(each, Tensor | torch.dtype) for each in rest):
        return _view_without_loading(operator, x, rest, kwargs)
    if name not in ("aten::clone", "aten::_to_copy") or kwargs.get("pin_memory"):
        return NotImplemented
    return _copy_without_loading(x, source, device, kwargs)


def _view_without_loading(
    operator: Any, x: LazyTensor, rest: Sequence[Any], kwargs: dict[str, Any]
) -> Any:
    views = operator(x.geometry, *rest, **kwargs)
    if not all(_is_usual_view(x, view) for view in compat.tree_leaves(views)):
        return NotImplemented
    if any(each.name == "stride" for each in compat.schema_of(operator).arguments):
        return _views_of(x, views, None)  # the copy of `x` has other strides
    return _views_of(x, views, lambda copy: operator(copy, *rest, **kwargs))


def _copy_without_loading(
    x: LazyTensor, source: Source, device: torch.device, kwargs: dict[str, Any]
) -> Any:
    options = {key: kwargs[key] for key in ("dtype", "memory_format") if kwargs.get(key)}
    if device != x.device:
        return x._read(HOST).to(**options, copy=True) if device == HOST else NotImplemented
    if not x._is_whole:  # the copy of a part must not keep all values alive
        return NotImplemented
    if options:
        source = Computed(functools.partial(_convert, source, x.geometry, options))
    return LazyTensor.of(source, x.geometry.to(**options, copy=True), device)


def _is_usual_view(x: Tensor, view: Tensor) -> bool:
    """Returns False for a scalar too, whose memory `torch.tensor` reads without an operator."""
    return view.ndim > 0 and view.dtype == x.dtype and not (view.is_neg() or view.is_conj())


def _views_of(x: LazyTensor, geometries: Any, repeat: Callable[[Tensor], Any] | None) -> Any:
    """Returns the views with these `geometries`. `repeat` makes the same of a copy of `x`."""
    with torch.inference_mode(x.is_inference()):
        views = compat.tree_map_only(Tensor, lambda y: _make(x.memory, y, x.device), geometries)
    if repeat and x.copy is not None and _source_of(x):
        copies = compat.tree_leaves(repeat(x.copy))
        for view, copy in zip(compat.tree_leaves(views), copies, strict=True):
            view.copy = copy
    return views


def _run(operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Runs `operator` on the values. Those that it may write to, or keep, become permanent."""
    schema = compat.schema_of(operator)
    # Only the schemas of ATen are trusted. That of a collective, for one, shows no write.
    only_reads = schema.name.startswith("aten::")
    written = compat.written_arguments(operator, args, kwargs)
    for x in written if only_reads else compat.tree_leaves((args, kwargs)):
        if isinstance(x, LazyTensor):
            x.stored()
    values, options = compat.tree_map_only(LazyTensor, lambda x: x._read(x.device), (args, kwargs))
    result = operator(*values, **options)
    if aliased := _aliased_by(result, (args, kwargs), (values, options)):
        for x in aliased:
            x.stored()
        return _run(operator, args, kwargs)
    LazyTensor.follow_writes(operator, (args, kwargs), (values, options))
    return result


def _aliased_by(result: object, operands: object, values: object) -> list[LazyTensor]:
    """Returns the operands whose read-only `values` a write to `result` would reach."""
    results = [y for y in compat.tree_leaves(result) if type(y) is Tensor]
    pairs = zip(compat.tree_leaves(operands), compat.tree_leaves(values), strict=True)
    loaded = [(x, value) for x, value in pairs if _source_of(x)]
    return [x for x, value in loaded if any(compat.is_alias(y, value) for y in results)]
