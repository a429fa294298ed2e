"""The route of attention kernels that need all tokens of a head.

A sparse kernel selects blocks from the whole sequence, and a quantized one takes its means and
scales over it. Partial results would not merge to those of one process, so no plan applies.
"""

from __future__ import annotations

from seqsync.torch._sharded.kernels.attention import planned
from seqsync.torch._sharded.kernels.pattern import KernelCall
from seqsync.torch._sharded.kernels.run import begin_split
from seqsync.torch._sharded.kernels.split import KernelSplit, choose_split


def split_heads(kernel: KernelCall) -> KernelSplit:
    """Returns a split by heads or samples for `run_local`, or raises `Declined`."""
    begin_split(kernel)
    split = choose_split(kernel, "it has one head and one sample")
    planned.keep_local_result(kernel.op, has_dropout=False)
    kernel.op.flops = estimate_flops(kernel, count_heads(kernel))
    return split


def count_heads(kernel: KernelCall, name: str = "") -> int:
    """Returns the number of heads of the operand `name`, or of the first one."""
    x, labels = kernel.operands[name] if name else kernel.first
    return x.shape[labels.index("h")] if "h" in labels else 1


def estimate_flops(kernel: KernelCall, heads: int) -> int:
    """Ignores the mask, and assumes equal documents, as reading their lengths waits for the GPU."""
    sizes: dict[object, int] = {}
    documents = 1
    for name, (x, labels) in kernel.operands.items():
        sizes.update(zip(labels, x.shape, strict=True))
        if name.startswith("cu_seq"):
            documents = max(len(x) - 1, 1)
    queries = sizes.get("T", 1)
    pairs = sizes.get("b", 1) * queries * sizes.get("K", queries) // documents
    return 4 * pairs * heads * kernel.first.tensor.shape[-1]
