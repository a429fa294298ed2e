"""Gives NCCL's memory back to the script while no model needs it.

    transformer.cpu()           # or `del transformer`
    torch.cuda.empty_cache()    # The script now has all of its GPU again.

The next split call opens new communicators, with the same helpers.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from seqsync import _patches
from seqsync.errors import Error
from seqsync.torch._internals import tree
from seqsync.torch._sharded.call import running
from seqsync.torch._single import backward
from seqsync.torch._single.orders import order
from seqsync.torch._single.process import lock, process
from seqsync.torch._transport import communicator, memory

_split = WeakIdKeyDictionary()  # Each model has the bytes that it had on the GPU when it was split.


def note_split(model: nn.Module) -> None:
    if process.device.type == "cuda":
        _install()
        _split[model] = _bytes_on_gpu(model)


@functools.cache
def _install() -> None:
    _patches.empty_cache.wrap(_empty_cache)


def _bytes_on_gpu(model: nn.Module) -> int:
    return sum(p.numel() * p.itemsize for p in tree.parameters(model) if p.is_cuda)


def _empty_cache(original: Callable[[], None]) -> None:
    if not (running.call or running.is_agreed or backward.thread.present):
        with lock:
            if backward.PassCounts.activity.acquire(blocking=False):
                try:
                    _close_if_resting()
                finally:
                    backward.PassCounts.activity.release()
    original()


def _close_if_resting() -> None:
    """A model whose weights are always offloaded does not rest between its calls."""
    if process.script.loss or not communicator.has_nccl() or backward.thread.is_active:
        return
    if all(2 * _bytes_on_gpu(model) < nbytes for model, nbytes in list(_split.items())):
        try:
            order(_close)
        except Error:  # The next split call reports the lost helper, and replaces it.
            return


def _close() -> None:
    backward.wait_for_gpu()
    process.group.transport.barrier()  # NCCL may still be sending to a slower GPU.
    communicator.close_nccl()
    memory.drop_uploads()
    if not process.helpers:
        torch.cuda.empty_cache()
