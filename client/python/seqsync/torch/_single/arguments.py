"""Pickles the arguments of an order, and collects the transfers of its plain tensors.

| argument                             | a helper gets                                   |
|--------------------------------------|-------------------------------------------------|
| a sharded tensor                     | its own, by number                              |
| a plain tensor                       | a broadcast, as it loads the pickle             |
| a quantized weight                   | one of the same class, from its plain tensors   |
| an attention mask that is not built  | its description, and the mask only if it asks   |
| a library's function or class        | its own, by name                                |
| anything of the script's own code    | nothing; the operator runs in the script alone  |
"""

from __future__ import annotations

import functools
import pickle
from types import BuiltinFunctionType, FunctionType
from typing import Any

import torch
from torch import Tensor, nn

from seqsync import _packages
from seqsync.torch._internals import compat
from seqsync.torch._sharded.attention.masks import Keys, MaskInfo
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.interop import unpatched
from seqsync.torch._sharded.tensor import Sharded, current, defer, is_tracked
from seqsync.torch._single import copies, libraries, messages, operands
from seqsync.torch._single.operands import Transfer
from seqsync.torch._single.process import (
    UnsendableError,
    has_number,
    is_shared,
    look_up,
    number_of,
    objects,
    process,
    register,
)
from seqsync.torch._transport.parts import is_dense, is_wrapper

# A helper has the same functions and classes of these.
_BASIC = {
    *"seqsync torch numpy builtins collections copyreg enum functools _functools".split(),
    "types",
}


class OrderPickler(messages.NumberPickler):
    def __init__(self) -> None:
        super().__init__()
        self.transfers: list[tuple[Tensor, Transfer]] = []  # in the order of a helper's receipts
        self.gradients = 0  # the plain tensors that need one

    def reducer_override(self, x: Any) -> Any:
        kind = type(x)
        if kind is Sharded:
            return self._sharded(x)
        if kind is FunctionType or kind is BuiltinFunctionType or isinstance(x, type):
            return NotImplemented if _is_basic(x) else libraries.reduce(x)
        if isinstance(x, Tensor):
            return self._plain(x, x) if kind in (Tensor, nn.Parameter) else self._of_subclass(x)
        if isinstance(x, Keys):
            return _shared_keys(x)
        return super().reducer_override(x) if has_number(x) else _other(x)

    def _sharded(self, x: Sharded) -> Any:
        if not has_number(x):  # Only the script has it.
            return self._mask(x) if x.mask_info else self._plain(x, current(x).local)
        if is_tracked(x) or x.compute:
            return look_up, (number_of(x),)
        self.transfers.append((x, functools.partial(_with_scripts_values, x)))
        return _with_scripts_values, (_ByNumber(number_of(x)),)

    def _plain(self, argument: Tensor, x: Tensor) -> Any:
        if not is_dense(x):
            raise UnsendableError("helpers take no sparse, nested or meta tensor")
        if not x.is_cpu and x.device != process.device:
            raise UnsendableError(f"helpers have no tensors on {x.device}")
        reduced, transfer = operands.describe(x)
        self.transfers.append((argument, transfer))
        self.gradients += x.requires_grad and torch.is_grad_enabled()
        return reduced

    def _of_subclass(self, x: Any) -> Any:
        """The script computes with `x` itself, so it must need no gradient."""
        kind = type(x)
        needs_gradient = x.requires_grad and torch.is_grad_enabled()
        if not is_wrapper(x) and not compat.has_own_functions(kind):
            if needs_gradient or not vars(x) or not _can_import(kind):
                return self._plain(x, x)
        if needs_gradient or (is_wrapper(x) and not hasattr(x, "__tensor_flatten__")):
            raise UnsendableError(f"helpers cannot compute with a {kind.__name__}")
        if is_wrapper(x):
            names, context = x.__tensor_flatten__()
            inner = {name: getattr(x, name) for name in names}
            return _unflattened, (kind, inner, context, x.shape, x.stride())
        with compat.without_subclasses():
            values = x.detach()
        attributes = {name: y for name, y in vars(x).items() if not isinstance(y, nn.Module)}
        return _with_class, (kind, values, attributes)

    def _mask(self, x: Sharded) -> Any:
        assert x.mask_info
        keys, is_bool, copies = x.mask_info
        description = x.call, tuple(x.shape), x.dtype, x.device.type, keys(), is_bool, copies
        self.transfers.append((x, functools.partial(_deferred_mask, *description, x)))
        return _deferred_mask, description


class _ByNumber:
    def __init__(self, number: int) -> None:
        self._number = number

    def __reduce__(self) -> tuple[Any, ...]:
        return look_up, (self._number,)


def _is_basic(x: Any) -> bool:
    package = _packages.package_of(x.__module__ or "torch")
    if package == "torch" and type(x) is FunctionType:
        return not unpatched.may_be_patch(x)
    return package in _BASIC


def _can_import(kind: type) -> bool:
    try:
        return _is_basic(kind) or bool(libraries.reduce(kind))
    except UnsendableError:
        return False


def _other(x: Any) -> Any:
    kind = type(x)
    if kind is torch.memory_format:  # Its own pickle loads only by chance.
        return _of_torch, (str(x).removeprefix("torch."),)
    if kind is torch.device and x.type != "cpu" and x.index not in (None, process.device.index):
        raise UnsendableError(f"helpers have no tensors on {x}")
    if isinstance(x, nn.Module):
        raise UnsendableError("helpers take no module")
    is_native = isinstance(x, functools.partial) and hasattr(x, "__wrapped__")
    return libraries.reduce(x) if is_native or compat.is_operator(x) else NotImplemented


def _of_torch(name: str) -> Any:
    return getattr(torch, name)


def _with_scripts_values(x: Sharded) -> Sharded:
    """A tensor has become whole for good, and so the script may have written to an alias of it."""
    process.group.transport.broadcast(copies.without_repeats(x.local.data))
    return x


def _unflattened(kind: Any, inner: dict[str, Tensor], *description: Any) -> Any:
    return kind.__tensor_unflatten__(inner, *description)


def _with_class(kind: type[Tensor], values: Tensor, attributes: dict[str, Any]) -> Tensor:
    x = compat.as_subclass(values, kind)
    vars(x).update(attributes)
    return x


def _shared_keys(keys: Keys) -> Any:
    """Layers share a plan only if they get the same object, so it is sent once."""
    if not is_shared(keys):
        attributes = {k: x for k, x in vars(keys).items() if not k.startswith("_seqsync")}
        data = pickle.dumps(attributes)
        messages.tell(_adopt_keys, number_of(register(keys)), type(keys), data)
    return look_up, (number_of(keys),)


def _adopt_keys(number: int, kind: type[Keys], data: bytes) -> None:
    objects[number] = keys = object.__new__(kind)
    vars(keys).update(pickle.loads(data))


def _deferred_mask(
    call: SplitCall,
    shape: tuple[int, ...],
    dtype: torch.dtype,
    device: str,
    keys: Keys | None,
    is_bool: bool,
    copies: int,
    of_script: Sharded | None = None,
) -> Sharded:
    template = torch.empty(0, dtype=dtype, device=device)

    def build() -> Tensor:
        built = template.new_empty(shape) if of_script is None else current(of_script).local
        built = built.contiguous()
        operands.broadcast(built)
        return built

    mask = defer(call, template, shape, build)
    mask.mask_info = MaskInfo(lambda: keys, is_bool, copies)
    return mask
