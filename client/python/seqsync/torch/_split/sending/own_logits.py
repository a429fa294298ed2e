"""Lets the owner of a split call compute its logits alone, from the gathered input of the head.

Within the call, they are the deferred logits of `_sharded/logits/head.py`. They cannot leave it as
such: the gradient of a `Sharded` needs the other ranks, which run their own scripts by then. And as
under DDP, the script may pass them to an extension, which needs a plain tensor.
"""

from __future__ import annotations

from torch import Tensor

from seqsync.torch._sharded.logits.head import Head
from seqsync.torch._sharded.tensor import Sharded, current, filled


def head_of(x: Tensor) -> Head | None:
    """Returns what computes `x`, if these are logits that the call has not needed. Collective."""
    if type(x) is not Sharded or current(x).head is None:
        return None
    if x.logits_trace and x.logits_trace.is_needed:  # the model waits for their gradient
        return None
    head: Head | None = filled(x).head
    return head.laid_out_like(x) if head else None
