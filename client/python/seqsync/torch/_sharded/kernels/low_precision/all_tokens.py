"""Helps to split a kernel that takes a maximum over all tokens."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._internals import compat, versions
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.kernels.pattern import KernelCall, Mismatch
from seqsync.torch._sharded.kernels.run import begin_split
from seqsync.torch._sharded.kernels.split import KernelSplit, choose_split

# The oldest and the newest release. A signature does not show how a kernel finds its scales, so
# the rules check that in any other release.
_TESTED = {"bitsandbytes": ("0.48", "0.51"), "torchao": ("0.13", "0.18")}
_KEEP_TOKENS_APART = "_to_copy _unsafe_view _scaled_mm mm".split()


def is_tested(library: str) -> bool:
    return versions.is_between(library, *_TESTED[library])


def why_not_by_maxima(run: Callable[[], object], shape: torch.Size) -> str | None:
    """Returns None if `run` mixes tokens only in products, and in maxima of tensors of `shape`.

    `run` calls a kernel on meta tensors. They have no values, so any call runs the same operators.
    """
    try:
        with torch.no_grad(), _OnlyMaxima(shape):
            run()
    except Exception as error:
        return f"this version may find its scales in another way ({error})"
    return None


class _OnlyMaxima(compat.TorchDispatchMode):
    def __init__(self, shape: torch.Size) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._shape = shape

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.overloadpacket.__name__
        if name in ("max", "amax"):
            is_known = args[0].shape == self._shape  # or else it has been cut into blocks
        elif func.is_view:
            is_known = name not in ("slice", "select", "split", "unbind", "as_strided")
        else:
            is_known = torch.Tag.pointwise in func.tags or name in _KEEP_TOKENS_APART
        if not is_known:
            raise Mismatch(f"it calls {name}")
        return func(*args, **(kwargs or {}))


def split_tokens(kernel: KernelCall, with_padding: bool) -> KernelSplit:
    """Returns a split in which no shard is empty, or raises `Declined`.

    A maximum of one process includes the padding, which must then not be skipped.
    """
    begin_split(kernel)
    split = choose_split(kernel, "it has too few tokens to split")
    return split.with_padding(kernel.op.call) if with_padding else split


@compat.unrecorded
def max_over_ranks(call: SplitCall, x: Tensor) -> Tensor:
    """Returns the elementwise maximum of every rank's `x`, without a gradient. Collective."""
    with call.reading():
        return call.group.transport.all_reduce(x.detach().float(), "max").to(x.dtype)
