"""Gives the helpers a copy of a model, and keeps its weights up to date.

See Note [Stale copies] in __init__.py.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import types
import zlib
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from seqsync._packages import package_of
from seqsync._patching import patched
from seqsync._script_files import is_of_library
from seqsync.errors import UnsupportedError
from seqsync.torch._core.consistency import differences, replicas
from seqsync.torch._internals import compat
from seqsync.torch._sharded.interop import custom, functions
from seqsync.torch._split.helpers import pickler
from seqsync.torch._split.sending import contents
from seqsync.torch._split.state.paths import shown
from seqsync.torch._split.state.reach import Reach, is_unpatched_apply
from seqsync.torch._split.state.saved import COPIED_ELEMENTS
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.parts import as_bytes, is_dense

LibraryPatch = tuple[object, str, object]  # a class or a Python module, a name, and its value

_BUCKET_BYTES = 1 << 24
_SMALL_BYTES = 1 << 20  # Up to this size, tensors travel together in a bucket.
_OF_PYTORCH = "torch", "torch.nn.functional", "torch.nn.modules.module", "torch.utils.checkpoint"
_HAS_OWN_HOOK = "_global_forward_pre_hooks"  # Each rank keeps this table; see `input_hook`.


class _Contents(NamedTuple):
    module: nn.Module
    classes: Sequence[object]  # of the arguments, which a turn sends by name
    patches: list[LibraryPatch]
    rules: custom.Registered
    next_hook: int  # the key that the script's next hook would get


def dump(reach: Reach, module: nn.Module, classes: Sequence[object]) -> pickler.Dump:
    """Pickles `module`, whose code has this `reach`, and the `classes` of its arguments."""
    settle(reach)
    functions.install()
    if reach.aliases:
        _renew_aliases(reach)
        if paths := Reach(module, is_for_helpers=True).aliases:
            raise UnsupportedError(
                f"{shown(paths[0])} is the `apply` of an autograd function, in a tuple, a partial "
                "or a default argument; call it by its class"
            )
    patches = list(_patches_of_libraries(reach))
    value = _Contents(module, classes, patches, custom.registered(), RemovableHandle.next_id)
    return pickler.dump(value, reach.modules)


def _renew_aliases(reach: Reach) -> None:
    """Replaces values such as `swish = Swish.apply`, which go around our patch of that method.

    The ranks could otherwise not compare what the function's backward method computes.
    """
    for table in (x for x in reach.objects.values() if not contents.is_opaque(x)):
        values = contents.read(table)
        pairs = values.items() if isinstance(values, dict) else enumerate(values)
        renewed = {key: x.__self__.apply for key, x in pairs if is_unpatched_apply(x)}
        if renewed and isinstance(values, dict):
            contents.apply(table, renewed)
        elif renewed:
            items = [renewed.get(i, x) for i, x in enumerate(values)]
            contents.apply(table, contents.Items(False, items))


def _patches_of_libraries(reach: Reach) -> Iterator[LibraryPatch]:
    """Yields the functions that the script or another library has put into those of the model."""
    kinds = {base for kind in {*map(type, reach.modules), *reach.classes} for base in kind.__mro__}
    kinds = {kind for kind in kinds if is_of_library(kind.__module__)}
    packages = {package_of(kind.__module__) for kind in kinds} - {"torch", *sys.stdlib_module_names}
    files = [name for name in list(sys.modules) if package_of(name) in packages]
    owners: dict[Any, str] = {kind: kind.__module__ for kind in (*kinds, Tensor)}
    for name in filter(is_of_library, (*files, *_OF_PYTORCH)):
        if type(module := sys.modules.get(name)) is types.ModuleType:
            owners[module] = name
            inner = (x for x in list(vars(module).values()) if issubclass(type(x), type))
            owners |= {x: name for x in inner if vars(x).get("__module__") == name}
    near = {kind.__module__ for kind in kinds}
    for owner, name in owners.items():
        for key, x in list(vars(owner).items()):
            if key != _HAS_OWN_HOOK and _is_foreign(x, name, is_any_package=name in near):
                yield owner, key, x


def _is_foreign(x: Any, owner: str, is_any_package: bool) -> bool:
    """Returns whether `x` is a function of the script, or else of another package than `owner`."""
    if type(x) in (dict, OrderedDict):  # a registry, as of attention functions or global hooks
        entries = (y for y in list(x.values()) if type(y) is types.FunctionType)
        return any(map(pickler.is_of_script, entries))
    while type(x) in (functools.partial, staticmethod, classmethod):
        x = x.func if type(x) is functools.partial else x.__func__
    if type(x) is not types.FunctionType or x.__code__.co_filename.startswith("<"):
        return type(x) is types.FunctionType and x.__globals__.get("__name__") == "__main__"
    package = package_of(str(x.__globals__.get("__name__")))
    is_usual = package in (package_of(owner), "torch", "seqsync", *sys.stdlib_module_names)
    return pickler.is_of_script(x) or (is_any_package and not is_usual)


class LoadedCopy:
    """Holds a helper's copy of a model. Its `storages` have no values yet."""

    def __init__(self, data: bytes) -> None:
        self._loaded = pickler.load(data)
        self._contents: _Contents = self._loaded.value
        self.module = self._contents.module
        self.storages = self._loaded.storages
        # A hook that this helper registers must not get the key of one that the copy has.
        RemovableHandle.next_id = max(RemovableHandle.next_id, self._contents.next_hook)

    def install(self) -> contextlib.ExitStack:
        """Puts the script's variables and patches in place. The result undoes that.

        Each copy has its own, since one variable may lead to the modules of two copies.
        """
        stack = contextlib.ExitStack()
        for variables, name, value in self._loaded.variables:
            if name != "__name__":
                stack.callback(variables.pop, name, None)
            variables[name] = value
        custom.register_all(self._contents.rules)
        for owner, name, value in self._contents.patches:
            if vars(owner).get(name) is not value:
                stack.enter_context(patched(owner, name, value))
        return stack


# Comparing a copy with its model


def settle(reach: Reach) -> None:
    """Lets a block swapper finish its transfers."""
    reach.wait_for_threads()
    if reach.machines and torch.cuda.is_initialized():
        torch.cuda.synchronize()


class SwappedWeights:
    """Remembers on which devices a block swapper has the weights before a call."""

    def __init__(self, reach: Reach) -> None:
        self._reach = reach
        self._devices = [(p, p.device) for p in reach.weights.values() if reach.machines]

    def restore(self) -> None:
        """Lets the call begin again, although an earlier attempt has swapped some blocks."""
        settle(self._reach)
        moved = [(p, device) for p, device in self._devices if p.device != device]
        for p, device in sorted(moved, key=lambda x: x[1].type != "cpu"):  # These make room.
            p.data = p.data.to(device)


def weights_of(reach: Reach) -> dict[str, Tensor]:
    """Returns the weights that a call can reach, and the buffers that are too large to lend."""
    named = dict(reach.weights)
    for position, module in enumerate(reach.modules):
        for name, x in compat.buffers_of(module).items():
            if x is not None and x.numel() > COPIED_ELEMENTS:
                named[f"buffer {position} {name}"] = x
    return named


def outline(reach: Reach, weights: dict[str, Tensor], leaves: Sequence[Tensor]) -> int:
    """Returns a checksum of all that a turn cannot lend, such as classes, functions and hooks.

    The ranks sum the gradients of the `leaves` by their positions.
    """
    names = {id(x): name for name, x in weights.items()}
    # A block swapper has modes, which the script sets between two calls.
    modes = [x for each in reach.machines for x in vars(each).values() if type(x) is bool]
    parts = (
        [type(x).__qualname__ for x in reach.modules],
        [(name, type(x).__name__, x.shape, x.dtype, x.device) for name, x in weights.items()],
        list(_layouts(weights)),
        [names.get(id(x)) for x in leaves],
        sorted((path, _kind_of(x)) for path, x in reach.visited),
        modes,
    )
    return zlib.crc32(repr(parts).encode())


def _layouts(weights: dict[str, Tensor]) -> Iterator[object]:
    """Yields the strides of each weight, and the first weight that has the same storage."""
    first_users: dict[torch.UntypedStorage, str] = {}
    for name, x in weights.items():
        if is_dense(x):
            yield x.stride(), first_users.setdefault(x.untyped_storage(), name)


def _kind_of(x: Any) -> str:
    if type(x) is types.FunctionType:
        return _digest_of_code(x.__code__)
    return x if type(x) is str else str(x.__qualname__)


@functools.lru_cache(maxsize=8192)
def _digest_of_code(code: types.CodeType) -> str:
    inner = [_digest_of_code(x) for x in code.co_consts if isinstance(x, types.CodeType)]
    numbers = [x for x in code.co_consts if isinstance(x, int | float | str)]
    return str(zlib.crc32(repr((code.co_code, code.co_names, numbers, inner)).encode()))


def refresh(
    group: Group, weights: dict[str, Tensor], device: torch.device, written: Iterable[str]
) -> None:
    """Gives the helpers the script's `weights` where they differ. Collective.

    It reads all of them, since 8-bit optimizers and `.data` write without a trace. Of an offloaded
    frozen weight, it reads only a sample, unless that is among the `written` ones.
    """
    sampled = set(differences.offloaded(weights, device)).difference(written)
    if group.compare(weights=differences.digest(weights, device, sampled)):
        own = {name: differences.digest({name: x}, device, sampled) for name, x in weights.items()}
        names = differences.differing_names(group.objects(own))
        send(group, [weights[name] for name in names])


def send(group: Group, tensors: Sequence[Tensor]) -> None:
    """Overwrites the helpers' `tensors` with the script's. Collective."""
    buckets: dict[torch.device, list[list[Tensor]]] = {}
    sizes: dict[torch.device, int] = {}
    others = []
    with torch.inference_mode(False), torch.no_grad():
        for x in tensors:
            if not (is_dense(x) and x.is_contiguous() and 0 < x.nbytes <= _SMALL_BYTES):
                others.append(x)
                continue
            if sizes.get(x.device, _BUCKET_BYTES) >= _BUCKET_BYTES:
                buckets.setdefault(x.device, []).append([])
                sizes[x.device] = 0
            buckets[x.device][-1].append(as_bytes(x.data))  # A write to `data` voids no graph.
            sizes[x.device] += x.nbytes
        for bucket in (x for each in buckets.values() for x in each):
            _send_bucket(group, bucket)
        replicas.equalize(group, [x.data if is_dense(x) else x for x in others])


def _send_bucket(group: Group, bucket: list[Tensor]) -> None:
    joined = torch.cat(bucket)
    group.transport.broadcast(joined)
    if group.rank:
        for x, part in zip(bucket, joined.split(list(map(len, bucket))), strict=True):
            x.copy_(part)
