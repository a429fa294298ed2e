"""Saves, loads and rolls back all that a training step may change.

A step that is repeated after a failure must give the numbers of a run without one. Besides the
parameters, that takes buffers, scalar attributes of modules, the random state and the loader:

    snapshot = state.snapshot()
    try:
        function(step)
    except BaseException:
        state.roll_back(snapshot)
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import sys
import warnings
from collections import Counter
from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from seqsync.errors import Error, UnsupportedError
from seqsync.torch import _released
from seqsync.torch._core import streams
from seqsync.torch._core.runtime import History, Runtime
from seqsync.torch._elastic import replica
from seqsync.torch._internals.compat import buffers_of, tree_leaves, tree_map_only
from seqsync.torch._plan.mask import Mask
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._transport.parts import have_equal_bits

_COPIED_BYTES = 1 << 14  # a snapshot shares larger tensors
_NUMBERS = {bool, int, float}

Scalar = bool | int | float | Tensor
StateDict = dict[str, Any]


class Stateful(Protocol):
    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


class _SavedBuffer(NamedTuple):
    module: nn.Module
    name: str
    tensor: Tensor | None
    values: Tensor | None  # a copy


class Snapshot(NamedTuple):
    """The state before a step. Parameters and optimizers change only in the loop's body."""

    scalars: list[tuple[nn.Module, dict[str, Scalar]]]
    buffers: list[_SavedBuffer]
    random: StateDict
    history: History
    objects: list[tuple[Stateful, object]]

    def clear_gradients(self) -> None:
        for module, _ in self.scalars:
            for parameter in module.parameters(recurse=False):
                parameter.grad = None


class TrainingState:
    """A model, the objects that were passed to `Elastic`, and the random state."""

    def __init__(self, runtime: Runtime, model: nn.Module, objects: dict[str, Stateful]) -> None:
        for name, value in objects.items():
            if not hasattr(value, "state_dict") or not hasattr(value, "load_state_dict"):
                kind = type(value).__name__
                raise Error(f"{name} is a {kind}; it needs state_dict() and load_state_dict()")
            if isinstance(value, DataLoader) and not hasattr(value, "__next__"):
                raise UnsupportedError(
                    f"{name} is a DataLoader, and Elastic cannot rewind an iterator that the "
                    "script keeps, so a failure would skip batches; pass an object that owns the "
                    "iterator and calls iter() again in its load_state_dict()"
                )
        self._runtime = runtime
        self._model = model
        self._objects = objects
        self._modules = [self._model, *(x for x in objects.values() if isinstance(x, nn.Module))]
        self._initial_attributes = self._attributes()

    def check_covers(self, name: str, optimizer: Optimizer) -> None:
        """Raises unless every parameter of `optimizer` belongs to this state."""
        known = {id(p) for module in self._modules for p in module.parameters()}
        if any(id(p) not in known for p in _parameters(optimizer)):
            raise UnsupportedError(
                f"{name} has a parameter that a new worker would not get; put it into the "
                "model, or pass its module to Elastic"
            )

    def check_copyable(self) -> None:
        """Raises unless a new worker could get this state."""
        for name, value in ("the model", self._model), *self._objects.items():
            replica.check(name, _state(value))

    def snapshot(self) -> Snapshot:
        """Returns what `roll_back` needs to undo the forward and backward passes that follow."""
        modules = [module for root in self._modules for module in root.modules()]
        scalars = [(module, _scalars(module)) for module in modules]
        buffers = []
        for module in modules:
            for name, tensor in buffers_of(module).items():
                values = None if tensor is None else tensor.detach().clone()
                buffers.append(_SavedBuffer(module, name, tensor, values))
        random_state = self._random()
        history = self._runtime.history
        objects = []
        for value in self._objects.values():
            if not isinstance(value, nn.Module | Optimizer):
                objects.append((value, _snapshot(value.state_dict())))
        return Snapshot(scalars, buffers, random_state, history, objects)

    def roll_back(self, snapshot: Snapshot) -> None:
        snapshot.clear_gradients()
        for module, scalars in snapshot.scalars:
            vars(module).update(scalars)
        for saved in snapshot.buffers:
            buffers_of(saved.module)[saved.name] = _restored(saved.tensor, saved.values)
        for value, state in snapshot.objects:
            value.load_state_dict(state)
        self._set_random(snapshot.random)
        self._runtime.history = snapshot.history

    def save(self, step: int) -> StateDict:
        """Returns a checkpoint that `torch.load` reads with `weights_only`."""
        model = self._model.state_dict()
        buffers = self._model.named_buffers(remove_duplicate=False)
        history = self._runtime.history
        state = {
            "step": step,
            "model": model,
            "buffers": {k: x for k, x in buffers if k not in model},
            "attributes": self._changed_attributes(),
            "objects": {name: _state(value) for name, value in self._objects.items()},
            "random": self._random(),
            "calls": history.steps,
            "layers": [(dataclasses.asdict(x), n) for x, n in history.layers.items()],
        }
        if numpy := sys.modules.get("numpy"):
            state["random"] = tree_map_only(numpy.ndarray, numpy.ndarray.tolist, state["random"])
        return state

    def load(self, state: Mapping[str, Any]) -> None:
        """Loads a result of `save`, from a file or from another rank."""
        if state["objects"].keys() != self._objects.keys():
            raise Error(
                f"the state has the objects {sorted(state['objects'])}, but Elastic was given "
                f"{sorted(self._objects)}",
                "SCHEMA_MISMATCH",
            )
        self._model.load_state_dict(state["model"])
        self._load_buffers(state["buffers"])
        self._load_attributes(state["attributes"])
        for name, value in self._objects.items():
            if isinstance(value, Optimizer):
                _load_optimizer(value, state["objects"][name])
            else:
                value.load_state_dict(state["objects"][name])
        self._set_random(state["random"])
        layers: Counter[Layer] = Counter()
        for fields, count in state["layers"]:
            layers[_layer(**fields)] += count
        self._runtime.history = History(state["calls"], layers)

    def _load_buffers(self, saved_buffers: Mapping[str, Tensor]) -> None:
        """Loads the buffers that the model's `state_dict` leaves out."""
        for path, saved in saved_buffers.items():
            module_path, _, name = path.rpartition(".")
            buffers = buffers_of(self._model.get_submodule(module_path))
            current = buffers.get(name)
            if not _equal(current, saved):
                # Not in place: dynamic RoPE keeps its original frequencies under a second name.
                buffers[name] = _copy_to_replace(current, saved)

    def _load_attributes(self, changed: dict[str, Scalar]) -> None:
        """Sets the `changed` attributes, and gives all others their initial values."""
        initial = {path: self._initial_attributes.get(path) for path in self._changed_attributes()}
        for path, value in (initial | changed).items():
            module_path, _, name = path.rpartition(".")
            module = self._model.get_submodule(module_path)
            if isinstance(value, Tensor):
                value = _copy_to_replace(getattr(module, name, None), value)
            setattr(module, name, value)

    def _attributes(self) -> dict[str, Scalar]:
        return {
            f"{path}.{name}": value
            for path, module in self._model.named_modules()
            for name, value in _scalars(module).items()
            if name != "training"
        }

    def _changed_attributes(self) -> dict[str, Scalar]:
        """Returns state outside `state_dict()`, such as the longest length dynamic RoPE has met."""
        return {
            path: value
            for path, value in self._attributes().items()
            if not _equal(self._initial_attributes.get(path), value)
        }

    @functools.cached_property
    def _accelerators(self) -> list[torch.device]:
        devices = {p.device for p in self._model.parameters() if p.device.type != "cpu"}
        return sorted(devices, key=str)

    def _random(self) -> StateDict:
        streams.load_numpy()
        cpu_state, python_state, numpy_state = streams.get_states(torch.device("cpu"))
        return {
            "torch": cpu_state,
            "devices": [streams.torch_states(device)[-1] for device in self._accelerators],
            "python": python_state,
            "numpy": numpy_state,
        }

    def _set_random(self, state: Mapping[str, Any]) -> None:
        streams.load_numpy()
        cpu_state = state["torch"].cpu()
        streams.set_states(torch.device("cpu"), [cpu_state, state["python"], state["numpy"]])
        for device, device_state in zip(self._accelerators, state["devices"], strict=False):
            streams.restore_torch(device, [cpu_state, device_state.cpu()])


def _layer(mask: StateDict | None, **fields: Any) -> Layer:
    """Reads a layer of a checkpoint."""
    return Layer(mask=Mask(**mask) if mask else None, **_released.layer_fields(**fields))


def _state(value: Stateful) -> object:
    """Returns the `state_dict` of `value` with plain floats.

    A learning rate may be a numpy.float64, which `weights_only` refuses.
    """
    return tree_map_only(float, float, value.state_dict())


def _snapshot(state: object) -> object:
    """Returns a copy of `state`.

    It shares large tensors, such as averaged weights, which only the loop's body changes.
    """
    if type(state) is dict:
        return {key: _snapshot(value) for key, value in state.items()}
    if type(state) is list and set(map(type, state)) <= _NUMBERS:  # such as a long history
        return state.copy()
    large = (x for x in tree_leaves(state) if isinstance(x, Tensor) and x.nbytes > _COPIED_BYTES)
    return copy.deepcopy(state, {id(x): x for x in large})


def _parameters(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _scalars(module: nn.Module) -> dict[str, Scalar]:
    """Returns copies of the public attributes that are numbers, or tensors without dimensions."""
    scalars = {}
    for name, value in vars(module).items():
        if name.startswith("_"):
            continue
        if type(value) in _NUMBERS:
            scalars[name] = value
        elif type(value) is Tensor and value.ndim == 0:
            scalars[name] = value.detach().clone()
    return scalars


def _equal(a: object, b: object) -> bool:
    if isinstance(a, Tensor) and isinstance(b, Tensor):
        return have_equal_bits(a, b)
    return type(a) is type(b) and a == b


def _copy_to_replace(current: object, saved: Tensor) -> Tensor:
    """Returns a copy of `saved`, on the device of `current` if that is a tensor."""
    device = current.device if isinstance(current, Tensor) else saved.device
    return saved.to(device, copy=True)


def _restored(buffer: Tensor | None, saved: Tensor | None) -> Tensor | None:
    """Returns `buffer` with the values of `saved`, or `saved` if they do not fit."""
    if buffer is None or saved is None:
        return saved
    saved = saved.to(buffer.device)
    if (buffer.shape, buffer.dtype) != (saved.shape, saved.dtype):
        return saved
    if not have_equal_bits(buffer, saved):  # a constant may be an expanded, read-only view
        buffer.data.copy_(saved)
    return buffer


def _load_optimizer(optimizer: Optimizer, saved: StateDict) -> None:
    """Keeps the saved dtypes and the groups' identity, where `load_state_dict` alone does not."""
    groups = optimizer.param_groups
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Optimizer.load_state_dict currently casts")
        optimizer.load_state_dict(saved)
    for group, loaded_group in zip(groups, list(optimizer.param_groups), strict=True):
        values = dict(loaded_group)
        group.clear()
        group.update(values)
    optimizer.param_groups = groups
    _restore_dtypes(optimizer, saved)


def _restore_dtypes(optimizer: Optimizer, saved: StateDict) -> None:
    """Undoes the cast of each state tensor to the dtype of its parameter."""
    keys = [key for group in saved.get("param_groups", ()) for key in group["params"]]
    for key, p in zip(keys, _parameters(optimizer), strict=False):
        for name, x in saved["state"].get(key, {}).items():
            loaded = optimizer.state[p].get(name)
            if isinstance(x, Tensor) and isinstance(loaded, Tensor) and loaded.dtype != x.dtype:
                optimizer.state[p][name] = x.to(loaded.device)
