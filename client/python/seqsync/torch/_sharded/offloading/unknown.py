"""Runs an unknown custom function whose first argument is code, its *body*.

    y = MyCheckpoint.apply(layer, x)  # most likely it stores `x`, and calls `layer` in both passes

copying.py has checked what it calls. But it may still index or scale its tensors, so it must see
those of one process. It gets a `Stored` for each split one, and the body gets sharded tensors.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd import Function
from torch.multiprocessing.reductions import StorageWeakRef

from seqsync.errors import warn
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.interop import checkpoints
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._sharded.kernels.gradients import with_dense_gradients
from seqsync.torch._sharded.offloading import marks, stored
from seqsync.torch._sharded.offloading.stored import Owner, Stored
from seqsync.torch._sharded.operators import each_tensor, tensors_in
from seqsync.torch._sharded.reporting.activations import measuring
from seqsync.torch._sharded.semantics import views
from seqsync.torch._sharded.tensor import Sharded, current, full_tensor, is_split


def run(
    call: SplitCall, cls: type[Function], args: tuple[Any, ...], kwargs: dict[str, object]
) -> object:
    """Returns `cls.apply(*args, **kwargs)`."""
    owner = Owner(cls.__name__, call)
    body = _body(args[0], functools.partial(_for_function, owner))
    inputs: list[tuple[Sharded, Stored]] = []
    rest, kwargs = each_tensor((args[1:], kwargs), functools.partial(_input, owner, inputs))
    with entered(None):
        result = compat.raw_apply(cls)(body, *rest, **kwargs)

    for x, seen in inputs:
        seen.memory.is_watched = False
        if seen.memory.is_written():
            views.keep_write(x, stored.unwrap(seen.detach()))
    result = each_tensor(result, stored.unwrap)
    for y in tensors_in([with_dense_gradients(result)], []):
        if type(y) is not Sharded and y.requires_grad:
            call.group.average_gradient(y)  # the backward method may not be linear in it
    return result


def warn_of_gather(call: SplitCall, cls: type[Function], operands: list[Sharded]) -> None:
    """Says that a function gets whole tensors, since it does more than copy them."""
    if call.group.size > 1 and any(map(is_split, operands)):
        warn(
            f"{cls.__name__} may do more than copy its inputs, so every rank gathers all of them; "
            + Owner(cls.__name__, call).remedy
        )


def with_whole_results(function: Callable[..., object]) -> Callable[..., object]:
    """Wraps the body of a function that gets plain tensors. It runs split all the same."""
    return _body(function, full_tensor)


def _body(function: Callable[..., object], convert: Callable[[Tensor], Any]) -> Callable[..., Any]:
    """Returns `function` as a part of the running call. Its results go through `convert`."""
    repeated = checkpoints.resume(function, keeps_attention=True)
    other = checkpoints.resume(function, keeps_attention=False)
    first: list[object] | None = None

    @functools.wraps(function, updated=() if isinstance(function, nn.Module) else ("__dict__",))
    def body(*args: object, **kwargs: object) -> object:
        # The function may call it on tiles, or on a rounded copy. Kept attention would be wrong.
        nonlocal first
        inputs = list(map(_identity, compat.tree_leaves((args, kwargs))))
        resumed = repeated if first in (None, inputs) else other
        if first is None:
            first = inputs
        args, kwargs = each_tensor((args, kwargs), stored.unwrap)
        return each_tensor(resumed(*args, **kwargs), convert)

    return compat.uncompiled(body, recursive=False)


def _identity(x: Any) -> object:
    """Returns what is equal only for two arguments with equal values. It keeps no memory alive."""
    if stored.is_shard(x):
        return x.memory.values
    if type(x) in compat.PLAIN and x.layout == torch.strided and not x.is_nested:
        view = x.storage_offset(), x.shape, x.stride(), x.dtype
        # The reference comes last, since it raises when it is compared with another type.
        return view, compat.version(x), StorageWeakRef(x.untyped_storage())
    if type(x) is Stored:
        return object()
    return id(x), x  # the reference keeps the id from being used again


def _input(owner: Owner, inputs: list[tuple[Sharded, Stored]], x: Tensor) -> Tensor:
    """Returns what the function gets for `x`. It appends a split one to `inputs`."""
    if type(x) is not Sharded:
        return x
    if x.mask_info is not None and not x.requires_grad:  # attention may never build it
        return x
    seen = _for_function(owner, x)
    marks.pass_on(x, seen)
    if type(seen) is Stored:
        seen.memory.is_watched = True
        inputs.append((x, seen))
        if measurement := measuring.current:
            measurement.keep(x.local)
    return seen


def _for_function(owner: Owner, x: Tensor) -> Tensor:
    if type(x) is not Sharded:
        return x
    _, (spec,) = checkpoints.unwrap([current(x)])
    if spec and is_split(x):
        return stored.wrap(owner, x, spec)
    whole: Tensor = full_tensor(x)
    return whole
