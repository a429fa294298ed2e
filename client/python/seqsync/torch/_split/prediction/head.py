"""Defers the logits of a whole call, as a split call does. They often outweigh all its layers."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn

from seqsync._patching import patched
from seqsync.torch._internals import compat, tree
from seqsync.torch._sharded.logits import sizes
from seqsync.torch._sharded.logits.copies import WeightCopies
from seqsync.torch._sharded.logits.formula import Formula
from seqsync.torch._sharded.logits.head import dtype_of_linear
from seqsync.torch._split.outputs import logits
from seqsync.torch._split.prediction.demand import is_ordinary

_LARGE_LOGITS = 1 << 26  # elements, which take 256 MiB in float32


def deferring_if_large(module: nn.Module) -> contextlib.AbstractContextManager[None]:
    """Returns a block for a whole call without gradients, in which large logits are deferred."""
    if compat.uses_compile():  # whose graphs would break
        return contextlib.nullcontext()
    layers = (x for x in tree.modules(module) if isinstance(x, nn.Linear) and is_ordinary(x))
    heads = [x for x in layers if sizes.is_head(x.out_features, x.in_features)]
    return deferring(heads, only_large=True)


@contextlib.contextmanager
def deferring(heads: Sequence[nn.Linear], only_large: bool = False) -> Iterator[None]:
    """Has these layers return deferred logits to this thread, for the duration of the block."""
    copies = WeightCopies()
    with contextlib.ExitStack() as stack:
        for head in heads:
            # With fewer rows than features, the logits are smaller than a copy of the weight.
            rows = max(head.in_features, _LARGE_LOGITS // head.out_features) if only_large else 0
            forward = functools.partial(_forward, head, copies, threading.get_ident(), rows)
            stack.enter_context(patched(head, "forward", forward))
        yield


@compat.uncompiled
def _forward(
    head: nn.Linear, copies: WeightCopies, thread: int, least_rows: int, input: Tensor
) -> Tensor:
    is_plain = type(head.weight) in (Tensor, nn.Parameter)
    if threading.get_ident() != thread or not is_plain or input.shape[:-1].numel() < least_rows:
        return nn.Linear.forward(head, input)
    weights = [head.weight] if head.bias is None else [head.weight, head.bias]
    dtype = dtype_of_linear(input, weights)
    if dtype is None or type(input) is not Tensor or not logits.rules.may_defer():
        return nn.Linear.forward(head, input)
    # These are copies, since FSDP2 frees the weights. The input's is the last, so that a hook on it
    # precedes the gradients of the weights.
    weights = [copies.copy(weight, dtype) for weight in weights]
    hidden = input.to(dtype, copy=True)
    with torch.autocast(input.device.type, enabled=False):
        return logits.defer(Formula(has_bias=head.bias is not None), [hidden, *weights])
