"""Under `single`, compares the calls of a script that does not train with those of the plain run.

A sampler amplifies rounding, so the script's results would prove nothing. Nor can a call run twice
in one process, since a model may have a step cache. So the plain run stores the outputs of each
outermost call. A later run compares its own with them, and then overwrites its own. Its next call
therefore gets the plain run's inputs, which is checked too.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import math
import multiprocessing
import shutil
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from seqsync import _patches
from seqsync._patching import after_import, around, patched
from seqsync.compare import records
from seqsync.compare.probe import _memory, facts
from seqsync.compare.probe._helpers import CallWatch
from seqsync.compare.probe.projection import project
from seqsync.compare.records import CALLS, Deviation, ModelCalls, ProbeRequest, RankRecord

Function = Callable[..., Any]
# By path: the shape, the type and the number of elements that are not finite; and a projection
Summaries = dict[str, tuple[str, list[float]]]

_DISK_BYTES = 4 << 30  # for the stored calls, but at most half of the free space
_BLOCK_BYTES = 4096  # that a file takes beyond its size
_SAME_INPUTS = 1e-5  # their greatest difference, once an output could not be overwritten
_CHUNK = 1 << 20  # elements at a time
_LARGE = 256  # Larger numbers count by their inverses, which have the same relative errors.
_DEPTH_MAX = 5  # of containers in containers
_ITEMS_MAX = 256  # of one container
_METHODS = "encode", "decode"


class _Thread(threading.local):
    is_in_call = False


class OutputWatch:
    def __init__(self, request: ProbeRequest, splits: CallWatch) -> None:
        self.autocast_types: set[torch.dtype] = set()  # of the blocks in the latest call
        self._request = request
        self._splits = splits
        self._thread = _Thread()
        self._lock = threading.Lock()
        self._wrapped: dict[type, list[object]] = {}  # the methods that each class has got
        self._record: RankRecord | None = None  # from the first call on
        self._room = 0  # on the disk
        self._has_left_plain_run = False  # it has gone on with an output of its own
        self._is_stopped = not request.outputs

    def install(self) -> None:
        if not self._is_stopped:
            _patches.model_calls.wrap(functools.partial(self._call, ""))
            _patches.new_modules(lambda module: self._wrap_methods(type(module)))
            after_import("seqsync.torch._single.calls", self._stay_outside)

    def stop(self) -> None:
        """Learns that the script trains. Its steps are compared instead."""
        if not self._is_stopped and self._record:
            self._record.calls = []
            self._record.write(self._request.folder, CALLS)
        self._is_stopped = True

    def _wrap_methods(self, kind: type) -> None:
        def methods() -> list[object]:
            return [inspect.getattr_static(kind, x) for x in _METHODS if hasattr(kind, x)]

        found = methods()
        if found and found != self._wrapped.get(kind) and all(map(inspect.isfunction, found)):
            wrappers = (functools.partial(self._call, f".{name}") for name in _METHODS)
            _patches.coding_methods.wrap(*wrappers, of=kind)
            self._wrapped[kind] = methods()

    def _stay_outside(self, calls: Any) -> None:
        """seqsync wraps the same methods when it finds a model."""

        def look_at(original: Function, *args: Any) -> None:
            original(*args)
            for kind in list(self._wrapped):
                self._wrap_methods(kind)

        calls.look_at = around(calls.look_at, look_at)

    def _call(
        self, suffix: str, original: Function, module: nn.Module, /, *args: Any, **kwargs: Any
    ) -> Any:
        if torch.compiler.is_compiling() or self._is_stopped or self._thread.is_in_call:
            return original(module, *args, **kwargs)
        arguments = {f"argument {number}": x for number, x in enumerate(args, 1)} | kwargs
        if not (_is_watched(module) and (tensors := dict(_tensors_in(arguments)))):
            return original(module, *args, **kwargs)
        inputs = _memory.uncounted(_summaries, tensors)
        types = {x.dtype for x in tensors.values()}
        del arguments, tensors  # The model may free a tensor that it takes out of a list.
        devices = filter(torch.is_autocast_enabled, ("cpu", "cuda"))
        self.autocast_types = set(map(torch.get_autocast_dtype, devices))
        splits = self._splits.split_calls
        with patched(self._thread, "is_in_call", True):
            result = original(module, *args, **kwargs)
        if self._is_stopped:
            return result
        precision = facts.precision_of(types | self.autocast_types, list(module.parameters()))
        name = type(module).__name__ + suffix
        with self._lock:
            self._note(name, precision, self._splits.split_calls > splits, inputs, result)
        return result

    def _note(
        self, name: str, precision: str, is_split: bool, inputs: Summaries, result: object
    ) -> None:
        record = self._record = self._record or self._first_record()
        if name not in (x.name for x in record.calls):
            record.calls.append(ModelCalls(name, precision))
        (model,) = (x for x in record.calls if x.name == name)
        model.precision = min(model.precision, precision, key=records.PRECISIONS.index)
        model.calls += 1
        model.split += is_split
        path = Path(self._request.outputs, f"{record.rank}-{name}-{model.calls}.pt")
        outputs = dict(_tensors_in(result))
        if not self._request.follows:
            _memory.uncounted(self._store, path, inputs, outputs)
        elif _memory.uncounted(self._follow, path, inputs, outputs, model):
            model.compared += 1
            model.compared_split += is_split
        _memory.write_to(record)
        if is_split:
            self._note_split(record)
        record.precision = min((x.precision for x in record.calls), key=records.PRECISIONS.index)
        record.rounding_precision = record.precision
        record.write(self._request.folder, CALLS)

    def _first_record(self) -> RankRecord:
        """A command may run several scripts. Their order takes the place of ranks."""
        record = facts.new_record()
        for record.rank in itertools.count():  # noqa: B020
            with contextlib.suppress(FileExistsError):
                Path(self._request.folder, f"script-{record.rank}").touch(exist_ok=False)
                break
        stored = sum(x.stat().st_size for x in Path(self._request.outputs).iterdir())
        self._room = min(_DISK_BYTES - stored, shutil.disk_usage(self._request.outputs).free // 2)
        return record

    def _note_split(self, record: RankRecord) -> None:
        """Keeps the figures of a model that the script has deleted since."""
        models, auto = record.models, record.auto
        facts.update_split(record)
        self._splits.write_to(record)
        record.models = list({x.name: x for x in models + record.models}.values())
        for model in record.models:  # A sampler needs its outputs, and this probe calls `whole`.
            model.gathers = [
                x for x in model.gathers if not x[0].startswith(("the output", "whole"))
            ]
        record.auto = list({x.name: x for x in auto + record.auto}.values())

    def _store(self, path: Path, inputs: Summaries, outputs: dict[str, Tensor]) -> None:
        """Values may take half of the room that is left, so that later summaries fit."""
        if self._room <= 0:
            return
        summaries = _summaries(outputs)
        fits = 2 * sum(outputs[key].nbytes for key in summaries) <= self._room
        values = {key: outputs[key].detach().to("cpu", copy=True) for key in summaries if fits}
        torch.save((inputs, summaries, values), path)
        self._room -= path.stat().st_size + _BLOCK_BYTES

    def _follow(
        self, path: Path, inputs: Summaries, outputs: dict[str, Tensor], model: ModelCalls
    ) -> bool:
        """Returns whether the call could be compared."""
        if not path.exists():
            self._has_left_plain_run = True
            return False
        plain_inputs, expected, values = torch.load(path, "cpu", weights_only=True, mmap=True)
        of_inputs = _deviations(plain_inputs, inputs, model.calls)
        if self._has_left_plain_run and any(x.size > _SAME_INPUTS for x in of_inputs):
            return False
        of_outputs = _deviations(expected, _summaries(outputs), model.calls)
        model.inputs = max([model.inputs, *of_inputs], key=lambda x: x.size)
        model.outputs = max([model.outputs, *of_outputs], key=lambda x: x.size)
        for key in (x.tensor for x in of_outputs if x.size):
            self._has_left_plain_run |= not _overwrite(outputs.get(key), values.get(key))
        has_values = any(any(projection) for _, projection in expected.values())
        return has_values or any(x.size for x in of_outputs)  # Zeros would prove nothing.


def _is_watched(module: nn.Module) -> bool:
    """seqsync splits no single layer, no call that is being recorded, and none in a worker."""
    if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():
        return False
    if torch.jit.is_tracing() or multiprocessing.parent_process():  # type: ignore[attr-defined,no-untyped-call]
        return False
    return isinstance(module, nn.Module) and any(True for _ in module.children())


def _tensors_in(value: object, path: tuple[str, ...] = ()) -> Iterator[tuple[str, Tensor]]:
    """Leaves out caches, which may be partly uninitialized. Their faults show in later calls."""
    if isinstance(value, Tensor):
        yield ".".join(path), value
        return
    name = "".join(path[-1:]).lower()
    is_cache = "cache" in name or "past" in name or type(value).__name__.endswith("Cache")
    if is_cache or len(path) == _DEPTH_MAX or callable(value) or inspect.ismodule(value):
        return
    items = value if isinstance(value, Mapping) else getattr(value, "__dict__", None)
    if isinstance(value, list | tuple):
        items = dict(enumerate(value[:_ITEMS_MAX]))
    if isinstance(items, Mapping):
        for key, item in itertools.islice(items.items(), _ITEMS_MAX):
            yield from _tensors_in(item, (*path, str(key)))


def _summaries(tensors: dict[str, Tensor]) -> Summaries:
    library = sys.modules.get("seqsync.torch")
    wholes = ((key, library.whole(x) if library else x) for key, x in tensors.items())
    return {key: _summary(x.detach()) for key, x in wholes if _has_values(x)}


def _has_values(x: Tensor) -> bool:
    if type(x) not in (Tensor, nn.Parameter) or x.is_nested or x.is_quantized:
        return False
    try:
        return bool(x.data_ptr())
    except RuntimeError:  # It is sparse, or belongs to a transform of torch.func.
        return False


def _summary(x: Tensor) -> tuple[str, list[float]]:
    elements = (torch.view_as_real(x.resolve_conj()) if x.is_complex() else x).reshape(-1)
    total = project([], 0)
    not_finite = 0
    for seed, chunk in enumerate(elements.split(_CHUNK)):
        numbers = chunk.double()
        not_finite += len(chunk) - int(numbers.isfinite().sum())
        numbers = numbers.nan_to_num(0, 0, 0)
        if chunk.is_floating_point():  # A mask's -1e9 would hide the errors of all other elements.
            numbers = numbers.where(numbers.abs() <= _LARGE, _LARGE**2 / numbers)
        total += project([numbers], seed)
    return f"{list(x.shape)} {x.dtype} {not_finite}", total.tolist()


def _deviations(expected: Summaries, found: Summaries, call: int) -> list[Deviation]:
    deviations = []
    for key in expected | found:
        a, b = expected.get(key), found.get(key)
        size = records.difference(a[1], b[1]) if a and b and a[0] == b[0] else math.inf
        deviations.append(Deviation(size, call, key))
    return deviations


def _overwrite(x: Tensor | None, values: Tensor | None) -> bool:
    """Writes in place, so that a step cache which has kept `x` sees the same values."""
    if x is None or values is None or x.shape != values.shape or x.requires_grad:
        return False
    if any(length > 1 and not stride for length, stride in zip(x.shape, x.stride(), strict=True)):
        return False
    with torch.inference_mode(x.is_inference()):
        x.copy_(values.to(x.device))
    return True
