"""Refuses random numbers that the ranks must share, if their GPUs would draw different ones.

CUDA's random kernels start at most the threads that a GPU can hold, each with a stream of its own.
A tensor with more elements is dealt to these threads in rounds. So one random state gives the same
small tensors on all GPUs, but large ones depend on the number of multiprocessors.

Ranks share their random numbers in a split call, in a turn, and in the whole script of a model that
has one batch for all of them. The random operators are watched only once unlike GPUs have met.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync import _patches
from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._transport.base import Transport
from seqsync.torch._transport.group import Group

# Those with a CUDA kernel of their own, on which `randn`, `dropout`, `randperm` and others build.
_RANDOM_OPERATORS = (
    "bernoulli bernoulli_ binomial cauchy_ exponential_ geometric_ log_normal_ multinomial "
    "native_dropout normal normal_ poisson random_ rrelu_with_noise rrelu_with_noise_ uniform_"
).split()


class UnlikeGpus(NamedTuple):
    """The GPUs of a group, if they differ in their random numbers."""

    names: str  # of two that differ, with their ranks
    elements: int  # of the largest tensor that all draw alike

    def __str__(self) -> str:
        return (
            f"{self.names} draw different numbers from one random state for over "
            f"{self.elements:,} elements"
        )


class _Block(NamedTuple):
    """Who shares the numbers that a block of code draws."""

    gpus: UnlikeGpus | None = None
    is_own: bool = False  # no other rank does, whatever the rest of the script shares


_blocks: dict[object, _Block] = {}  # the innermost last; threads may end theirs in any order
_of_scripts: weakref.WeakKeyDictionary[object, UnlikeGpus] = weakref.WeakKeyDictionary()
_found: weakref.WeakKeyDictionary[Transport, UnlikeGpus | None] = weakref.WeakKeyDictionary()


def find(group: Group, device: torch.device) -> UnlikeGpus | None:
    """Compares the GPU `device` of each rank. Collective at first."""
    if device.type != "cuda" or group.size == 1:
        return None
    if group.transport not in _found:
        _found[group.transport] = _compare(group, device)
    return _found[group.transport]


@compat.unrecorded
def _compare(group: Group, device: torch.device) -> UnlikeGpus | None:
    gpu = torch.cuda.get_device_properties(device)
    if not group.compare(model=(gpu.name, gpu.multi_processor_count)):
        return None
    own_threads = gpu.multi_processor_count * gpu.max_threads_per_multi_processor
    threads, names = zip(*group.objects((own_threads, gpu.name)), strict=True)
    if min(threads) == max(threads):
        return None
    _watch_operators()
    ranks = sorted([threads.index(min(threads)), threads.index(max(threads))])
    first, second = (f"rank {group.transport.first_rank + i} ({names[i]})" for i in ranks)
    return UnlikeGpus(f"the GPUs of {first} and {second}", min(threads))


def shared_draws(group: Group, device: torch.device) -> contextlib.AbstractContextManager[None]:
    """Surrounds code in which the ranks of `group` must draw equal numbers. Collective at first."""
    return _within(_Block(find(group, device)))


def own_draws() -> contextlib.AbstractContextManager[None]:
    """Surrounds code whose random numbers no other rank needs."""
    return _within(_Block(is_own=True))


@contextlib.contextmanager
def _within(block: _Block) -> Iterator[None]:
    key = object()
    _blocks[key] = block
    try:
        yield
    finally:
        del _blocks[key]


def share_script(holder: object, gpus: UnlikeGpus | None) -> None:
    """Says that `gpus` share all numbers from now on, while `holder` lives. None ends that."""
    if gpus:
        _of_scripts[holder] = gpus
    else:
        _of_scripts.pop(holder, None)


@functools.cache
def _watch_operators() -> None:
    _patches.random_operators(_RANDOM_OPERATORS, _run_and_check)


def _run_and_check(name: str, run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    result = run(*args, **kwargs)
    _check(name, result[0] if isinstance(result, tuple) else result)
    return result


def _check(operator: str, result: Tensor) -> None:
    *_, block = _Block(), *_blocks.values()
    gpus = block.gpus
    # Without gradients, a script initializes weights or samples on one rank. If it makes the noise
    # of a batch, the call compares its inputs.
    if gpus is None and torch.is_grad_enabled():
        gpus = next(iter(_of_scripts.values()), None)
    # A backward pass only repeats the draws of a checkpoint, which the forward pass has checked.
    if gpus is None or block.is_own or compat.in_backward():
        return
    if result.is_cuda and result.numel() > gpus.elements:
        raise UnsupportedError(
            f"{gpus}, but need the same {result.numel():,} from {operator}; give each group of "
            "cp_size ranks GPUs of one model, or draw noise on the CPU. Draw "
            "numbers that only one rank needs inside `with seqsync.torch.unsplit(model)`"
        )
