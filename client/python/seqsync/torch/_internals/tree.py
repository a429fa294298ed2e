"""Lists the modules and the weights of a model, in PyTorch's order and several times as fast.

A call asks dozens of questions about a tree of thousands of modules. The script may change that
tree whenever its code runs, so the questions share a walk only from `share` to `forget`.
"""

from __future__ import annotations

import itertools
import operator
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

T = TypeVar("T")


class _Thread(threading.local):
    results: dict[object, Any] | None = None  # by a function and a root


_thread = _Thread()


def share() -> None:
    """Keeps this thread's walks until `forget`, which wrap.py calls as a wrapper yields or ends."""
    _thread.results = {}


def forget() -> None:
    _thread.results = None


def _shared(function: Callable[[nn.Module], T]) -> Callable[[nn.Module], T]:
    def look_up(root: nn.Module) -> T:
        results: dict[object, T] | None = _thread.results
        if results is None:
            return function(root)
        if (function, root) not in results:
            results[function, root] = function(root)
        return results[function, root]

    return look_up


@_shared
def modules(root: nn.Module) -> Sequence[nn.Module]:
    found: dict[nn.Module, None] = {}
    pending: list[nn.Module | None] = [root]
    while pending:
        module = pending.pop()
        if module is not None and module not in found:
            found[module] = None
            if children := module._modules:
                pending += reversed(children.values())
    if _overrides(found, "named_modules"):
        return list(root.modules())
    return list(found)


def named_modules(
    root: nn.Module, prefix: str = "", further: list[tuple[str, nn.Module]] | None = None
) -> list[tuple[str, nn.Module]]:
    """Returns each module with its first name. It adds the other names to `further`."""
    found: dict[nn.Module, str] = {}
    pending: list[tuple[str, nn.Module | None]] = [(prefix, root)]
    while pending:
        path, module = pending.pop()
        if module is not None and module not in found:
            found[module] = path
            start = f"{path}." if path else ""
            for name, child in reversed(module._modules.items()) if module._modules else ():
                pending.append((start + name, child))
        elif module is not None and further is not None:
            further.append((path, module))
    if _overrides(found, "named_modules"):
        return list(root.named_modules(prefix=prefix))
    return list(zip(found.values(), found, strict=True))


@_shared
def named_parameters(root: nn.Module) -> Mapping[str, nn.Parameter]:
    """Returns each of the `parameters` under its first name."""
    if _overrides([root], "named_parameters"):
        return dict(root.named_parameters())
    found: dict[int, tuple[str, nn.Parameter]] = {}
    for path, module in named_modules(root):
        for name, p in module._parameters.items():
            if p is not None and id(p) not in found:
                found[id(p)] = f"{path}.{name}" if path else name, p
    return dict(found.values())


def _overrides(found: Iterable[nn.Module], method: str) -> bool:
    """Returns whether the class of any of these modules overrides `method`."""
    original = getattr(nn.Module, method)
    return any(getattr(kind, method) is not original for kind in set(map(type, found)))


def modules_of_class(root: nn.Module, classes: type | tuple[type, ...]) -> list[nn.Module]:
    found = modules(root)
    kinds = {kind for kind in set(map(type, found)) if issubclass(kind, classes)}
    return [module for module in found if type(module) in kinds] if kinds else []


def parameter_tables(owners: Iterable[nn.Module]) -> list[Any]:
    """Returns the modules' own tables of parameters, without the empty ones."""
    return list(filter(None, map(operator.attrgetter("_parameters"), owners)))


def tensors_in(tables: Iterable[Any]) -> list[Any]:
    """Returns each tensor once. Under ZeRO-3, a look-up by name would gather it."""
    return list({id(x): x for table in tables for x in table.values() if x is not None}.values())


def _has_own_list(root: nn.Module) -> bool:
    return _overrides([root], "parameters") or _overrides([root], "named_parameters")


def listed_tables(root: nn.Module) -> list[Any]:
    """Returns tables with the `parameters`. Most are the modules' own, and show replacements."""
    if _has_own_list(root):
        return [dict(enumerate(root.parameters()))]
    return parameter_tables(modules(root))


def parameters(root: nn.Module) -> Sequence[nn.Parameter]:
    return list(root.parameters()) if _has_own_list(root) else all_parameters(root)


@_shared
def all_parameters(root: nn.Module) -> Sequence[nn.Parameter]:
    """Includes those that the class of `root` leaves out of its `parameters`."""
    return tensors_in(parameter_tables(modules(root)))


def buffers(root: nn.Module) -> list[Tensor]:
    return tensors_in(filter(None, map(operator.attrgetter("_buffers"), modules(root))))


def is_lazy(root: nn.Module) -> bool:
    """Returns whether `root` has a lazy layer, whose first call creates its weights."""
    by_class = {type(x): x for x in (*parameters(root), *buffers(root))}
    return any(map(nn.parameter.is_lazy, by_class.values()))


def device_of(root: nn.Module, inputs: Iterable[Tensor] = ()) -> torch.device:
    """Returns the first accelerator that an input or a parameter is on, or else the CPU."""
    for x in itertools.chain(inputs, itertools.islice(root.parameters(), 1)):  # it saves the walk
        if x.device.type not in ("cpu", "meta"):
            return x.device
    devices = (p.device for p in parameters(root) if not (p.is_cpu or p.is_meta))
    return next(devices, torch.device("cpu"))
