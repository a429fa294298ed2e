"""Names the tensors of an optimizer as the model does, also inside the flat tensors of ZeRO."""

from __future__ import annotations

import gc
import sys
import weakref
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, NamedTuple

from torch import Tensor, nn


class Gradient(NamedTuple):
    name: str
    elements: int  # on this rank
    values: Tensor | None


class _Piece(NamedTuple):
    weight: Tensor
    start: int
    elements: int


class _Place(NamedTuple):
    name: str
    model: weakref.ref[nn.Module]


class TensorNames:
    def __init__(self) -> None:
        self.engine: Any = None  # of DeepSpeed, during its step
        self._places: dict[int, _Place | None] = {}  # by `id`, so that no weight is kept alive
        self._models: dict[int, weakref.ref[nn.Module]] = {}  # in the order of their first steps
        self._namesakes: dict[str, list[int]] = defaultdict(list)  # in several trained models

    def gradients(self, trained: list[Tensor]) -> Iterator[Gradient]:
        if unknown := {id(x): None for x in trained if id(x) not in self._places}:
            self._places = unknown | _places_in_process() | self._places
        for index, tensor in enumerate(trained):
            gradient = tensor.grad
            pieces = list(_pieces_of(tensor, self.engine)) if self.engine else []
            for weight, start, elements in pieces:
                values = None if gradient is None else gradient[start : start + elements]
                yield Gradient(self._name(weight, index), elements, values)
            if not pieces:
                local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
                yield Gradient(self._name(tensor, index), local.numel(), gradient)

    def layers(self) -> Iterator[tuple[str, nn.Module]]:
        """Yields the modules of all models that `gradients` has seen, with their names."""
        for number, reference in enumerate(self._models.values(), 1):
            if (model := reference()) is None:
                continue
            root = f"model{number}" if number > 1 else "model"
            for path, layer in nn.Module.named_modules(model):
                yield f"{root}.{_unwrapped(path + '.')}".rstrip("."), layer

    def _name(self, weight: Tensor, index: int) -> str:
        """Returns the name of `weight`, and notes its model for `layers`."""
        if not (place := self._places.get(id(weight))):
            return f"tensor {index + 1} of the optimizer"
        name, model = place
        self._models[id(model)] = model
        namesakes = self._namesakes[name]
        if id(weight) not in namesakes:
            namesakes.append(id(weight))
        number = namesakes.index(id(weight)) + 1
        return f"model{number}.{name}" if number > 1 else name


def _places_in_process() -> dict[int, _Place | None]:
    """Searches all modules, since an optimizer does not know to which ones its tensors belong.

    It misses a script's own copies of weights, and modules that `gc.freeze()` hides. Those
    tensors are still compared, since the runs' tensors are paired by their places. Without its
    name, a bias gets no allowance for the rounding errors of its layer.
    """
    objects = gc.get_objects()
    modules = [x for x in objects if issubclass(type(x), nn.Module)]
    modules = [x for x in modules if "training" in vars(x)]  # Others have failed in `__init__`.
    inner = {id(child) for module in modules for child in nn.Module.children(module)}
    models = [_places_in(x) for x in modules if id(x) not in inner]
    models.sort(key=len)  # A shared weight gets its name in the largest model.
    places = {weight: place for model in models for weight, place in model.items()}
    return {copy: places.get(id(weight)) for copy, weight in _master_copies(objects)} | places


def _master_copies(objects: list[Any]) -> Iterator[tuple[int, Tensor]]:
    """Yields the `id` of each copy that an optimizer of ColossalAI trains, and its weight."""
    if interface := sys.modules.get("colossalai.interface"):
        for x in objects:
            if issubclass(type(x), interface.OptimizerWrapper):
                yield from (getattr(x, "get_master_to_working_map", dict)() or {}).items()


def _places_in(model: nn.Module) -> dict[int, _Place]:
    return {
        id(weight): _Place(_unwrapped(name), weakref.ref(model))
        for name, weight in nn.Module.named_parameters(model)
        if weight.requires_grad
    }


def _unwrapped(name: str) -> str:
    plain = name.replace("_fsdp_wrapped_module.", "")
    return plain.removeprefix("module.")  # as DDP and DeepSpeed call their model


def _pieces_of(flat: Tensor, engine: Any) -> Iterator[_Piece]:
    """Yields the parts of the model's weights of which `flat` is DeepSpeed's copy in float32."""
    optimizer = engine.optimizer
    for copies in (
        "fp32_partitioned_groups_flat",
        "fp32_groups_flat",
    ):  # ZeRO-3; float16 without ZeRO
        for index, copy in enumerate(getattr(optimizer, copies, ())):
            if copy is flat:
                yield from _one_after_another(optimizer.fp16_groups[index])
                return
    for weight in engine.module.parameters():  # ZeRO-1, ZeRO-2; bfloat16 without ZeRO
        if mapping := getattr(weight, "_hp_mapping", None):
            address = mapping.get_hp_fragment_address()
            start = mapping.hp_fragment.data_ptr() - address.start * flat.element_size()
            if start == flat.data_ptr():
                yield _Piece(weight, address.start, address.numel)


def _one_after_another(weights: list[Any]) -> Iterator[_Piece]:
    start = 0
    for weight in weights:
        elements = getattr(weight, "partition_numel", weight.numel)()
        yield _Piece(weight, start, elements)
        start += elements
