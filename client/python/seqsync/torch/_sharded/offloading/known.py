"""Runs the checkpoint functions that only store their inputs and call their first argument.

They get plain shards, as PyTorch's reentrant checkpoint does, and may store them in any way.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.autograd import Function

from seqsync.errors import Error
from seqsync.torch._internals import compat
from seqsync.torch._sharded.interop import checkpoints

# A function that stores with `to` or `detach` needs no entry (see unknown.py).
_DEEPSPEED = "deepspeed.runtime.activation_checkpointing.checkpointing.CheckpointFunction"
_NAMES = (
    _DEEPSPEED,  # assigns to `.data`
    "axolotl.monkeypatch.gradient_checkpointing.offload_disk.Disco",  # writes in other threads
)

registered: weakref.WeakSet[type[Function]] = weakref.WeakSet()  # by `register_rule`


def is_checkpoint(cls: type[Function]) -> bool:
    return checkpoints.is_reentrant(cls) or cls in registered or _name(cls) in _NAMES


def _name(cls: type[Function]) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def run(
    cls: type[Function],
    args: tuple[Any, ...],
    kwargs: dict[str, object],
    run_reentrant: Callable[..., object] = checkpoints.run_reentrant,
) -> object:
    """Returns `cls.apply(*args, **kwargs)`."""
    apply = functools.partial(compat.raw_apply(cls), **kwargs)
    if not (args and callable(args[0])):
        raise Error(
            f"{cls.__name__} counts as a checkpoint, so its first argument must be the function "
            "that it runs"
        )
    if _name(cls) == _DEEPSPEED:
        return _run_deepspeed(run_reentrant, apply, *args)
    if not checkpoints.is_reentrant(cls):
        return run_reentrant(apply, *args)
    function, preserve_rng_state, *inputs = args
    return run_reentrant(
        lambda body, *saved: apply(body, preserve_rng_state, *saved), function, *inputs
    )


def _run_deepspeed(
    run_reentrant: Callable[..., object],
    apply: Callable[..., object],
    function: Callable[..., Any],
    outputs: list[object],
    *args: object,
) -> object:
    """DeepSpeed takes the results from the list `outputs`, since some may be no tensors."""

    def as_tuple(*inputs: object) -> tuple[object, ...]:
        result = function(*inputs)
        return (result,) if isinstance(result, Tensor) else tuple(result)

    def apply_to_shards(body: Callable[..., object], *saved: object) -> tuple[object, ...]:
        shards: list[object] = []
        apply(body, shards, *saved)
        return tuple(shards)

    results: Any = run_reentrant(apply_to_shards, as_tuple, *args)
    outputs.extend(results)
    return tuple(x for x in results if isinstance(x, Tensor))
