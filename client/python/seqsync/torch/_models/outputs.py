"""Gives the outputs of a split call the form in which the script gets them."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from seqsync.torch._compat import buffers_of
from seqsync.torch._models.family import Samples
from seqsync.torch._models.structure import map_tensors
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall
from seqsync.torch._sharded.tensor import Origin, Sharded, current, defer, form, is_split, make

WHOLE_BYTES = 32 << 20  # an output up to this size, or twice that of the largest input, is gathered
WHOLE_LOGITS_BYTES = 1 << 20  # most scripts never read them


def complete(call: SplitCall, outputs: Any, samples: Samples | None, input_bytes: int) -> Any:
    done: dict[int, Tensor] = {}
    compared: list[Tensor] = []  # only the script's loss passes them a gradient

    def each(path: str, x: Tensor) -> Tensor:
        if id(x) not in done:
            limit = WHOLE_LOGITS_BYTES if path == "logits" else max(WHOLE_BYTES, 2 * input_bytes)
            call.operator = f"the output {path}".strip()
            call.watch(current(x).held if type(x) is Sharded else x)
            if samples and x.shape[:1] == (sum(samples.counts),):
                done[id(x)] = _own_samples(call, path, x, samples, limit)
            elif is_split(x) and x.numel() * x.itemsize > limit:
                done[id(x)] = x
            else:
                is_final = not x.forms if is_split(x) else not _feeds_model(x)
                done[id(x)] = _with_origin(x, value := form(x))
                compared.extend([value] * is_final)
        return done[id(x)]

    outputs = map_tensors(outputs, each)
    if samples is None:
        call.expect_equal_gradients(compared)
    return outputs


def _feeds_model(x: Tensor) -> bool:
    """Whether `x` is a hidden state, whose gradient also comes from later layers."""
    return type(x) is Sharded and x.is_used and x.held.requires_grad


def _with_origin(x: Tensor, value: Tensor, adapt: Any = None) -> Tensor:
    """The plain `value`, unless its gradient would miss a part of that of `x`."""
    if not _feeds_model(x) or max(x.shape[:-1], default=0) < MIN_TOKENS and not is_split(x):
        return value
    assert type(x) is Sharded
    copy = make(x.call, value)
    copy.origin = Origin(x, adapt)
    return copy


def _own_samples(call: SplitCall, path: str, x: Tensor, samples: Samples, limit: int) -> Tensor:
    rank, counts = call.group.rank, samples.counts
    owner = call.owner(torch.repeat_interleave(torch.tensor(counts, device="cpu")))
    shape = [counts[rank], *x.shape[1:]]
    is_pooled = x.ndim == 1 or (x.ndim == 2 and path in ("logits", "pooler_output"))
    if samples.tokens and not is_pooled and max(samples.tokens) - x.shape[1] in (0, 1):
        shape[1] -= max(samples.tokens) - samples.tokens[rank]  # predictions have 1 less

    def own(y: Tensor) -> Tensor:
        part: Tensor = form(y, (0,), owner)
        return part if list(part.shape) == shape else part[:, : shape[1]]

    is_large = path == "logits" and math.prod(x.shape) * x.itemsize > limit
    if not (is_large and is_split(x)):
        return _with_origin(x, own(x), own)
    whole, split = x.shape, (x.axes, x.owner)

    def adjoint(grad: Tensor) -> Tensor:
        grad = F.pad(grad, (0, 0) * (len(shape) - 2) + (0, whole[1] - shape[1]))
        return moves.convert(call, grad, whole, ((0,), owner), split)

    deferred = defer(call, x.held, shape, lambda: own(x), adjoint)
    deferred.origin = Origin(x, own)
    return deferred


def unwrap_buffers(model: nn.Module) -> None:
    """A buffer that the call has replaced must be whole, so that one rank can save it."""
    for module in model.modules():
        buffers = buffers_of(module)
        buffers.update({name: form(x) for name, x in buffers.items() if type(x) is Sharded})
