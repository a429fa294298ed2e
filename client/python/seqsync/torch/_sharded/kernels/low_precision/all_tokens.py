"""Helps to split a kernel that takes a maximum over all tokens."""

from __future__ import annotations

import re
import sys

from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.kernels.pattern import KernelCall, Mismatch
from seqsync.torch._sharded.kernels.run import begin_split
from seqsync.torch._sharded.kernels.split import KernelSplit, choose_split
from seqsync.torch._sharded.rules.labels import Choice

# The oldest and the newest release. A signature does not show how a kernel finds its scales.
KNOWN_VERSIONS = {"bitsandbytes": ((0, 48), (0, 51)), "torchao": ((0, 13), (0, 18))}


def require_known_version(library: str) -> None:
    """Raises `Mismatch` unless the rules were written for the imported version of `library`."""
    version = str(getattr(sys.modules.get(library), "__version__", "without a version"))
    release = tuple(map(int, re.findall(r"\d+", version)[:2]))
    oldest, newest = KNOWN_VERSIONS[library]
    if not oldest <= release <= newest:
        known = " to ".join(f"{major}.{minor}" for major, minor in (oldest, newest))
        raise Mismatch(f"its rule is for {library} {known}, and this is {version}")


def split_tokens(kernel: KernelCall, with_padding: bool) -> KernelSplit | None:
    """Returns a split in which no shard is empty, or None if the kernel must run whole.

    A maximum of one process includes the padding, which must then not be skipped.
    """
    if not begin_split(kernel):
        return None
    split = choose_split(kernel)
    if split is None:
        kernel.decline("it has too few tokens to split")
        return None
    if not with_padding:
        return split
    labels, placement = split.choice
    return split._replace(choice=Choice(labels, moves.with_padding(kernel.op.call, placement)))


@compat.unrecorded
def max_over_ranks(call: SplitCall, x: Tensor) -> Tensor:
    """Returns the elementwise maximum of every rank's `x`, without a gradient. Collective."""
    with call.reading():
        return call.group.transport.all_reduce(x.detach().float(), "max").to(x.dtype)
