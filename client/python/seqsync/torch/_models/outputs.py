"""Gives the outputs of a split call the form in which the script gets them."""

from __future__ import annotations

import functools
import warnings
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from seqsync.torch._compat import buffers_of, parameters_of
from seqsync.torch._models.family import Samples
from seqsync.torch._models.structure import map_tensors
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall
from seqsync.torch._sharded.tensor import Origin, Sharded, current, defer, form, is_split, make

WHOLE_BYTES = 32 << 20  # an output up to this size, or twice that of the largest input, is gathered
WHOLE_LOGITS_BYTES = 1 << 20  # most scripts never read them, so larger ones wait for that


def complete(call: SplitCall, outputs: Any, samples: Samples | None, input_bytes: int) -> Any:
    done: dict[int, Tensor] = {}
    compared: list[Tensor] = []  # only the script's loss passes them a gradient

    def each(path: str, x: Tensor) -> Tensor:
        if type(x) is not Sharded and x.is_leaf and x.requires_grad:  # such as a parameter
            return x
        call.operator = f"the output {path}".strip()
        call.watch(current(x).held if type(x) is Sharded else x)
        nbytes = x.numel() * x.itemsize if is_split(x) else 0
        waits = path == "logits" and nbytes > WHOLE_LOGITS_BYTES
        if samples and x.shape[:1] == (sum(samples.counts),):
            return _own_samples(call, path, x, samples, waits)
        if samples and is_split(x) and not path.startswith("router_logits"):
            warnings.warn(
                f"{call.operator} has shape {tuple(x.shape)}, whose first axis is not the "
                f"{sum(samples.counts)} samples of all ranks; it holds them all, not this rank's",
                stacklevel=1,
            )
        if nbytes > max(WHOLE_BYTES, 2 * input_bytes):
            vars(x)["is_output"] = True
            return x
        if waits and is_split(x):
            adjoint = functools.partial(moves.scatter_sum, axes=x.axes, owner=x.owner)
            return _deferred(x, x.shape, lambda: form(x), adjoint, None)
        is_final = not x.forms if is_split(x) else not _feeds_model(x)
        value = form(x)
        if is_final:
            compared.append(value)
        if _feeds_model(x) and not _has_token_axis(x):  # a plain tensor can afford the averaging
            call.group.average_gradient(value)
        return _with_origin(x, value)

    def once(path: str, x: Tensor) -> Tensor:
        return done[id(x)] if id(x) in done else done.setdefault(id(x), each(path, x))

    outputs = map_tensors(outputs, once)
    if samples is None:
        call.expect_equal_gradients(compared)
    return outputs


def _has_token_axis(x: Tensor) -> bool:
    return is_split(x) or max(x.shape[:-1], default=0) >= MIN_TOKENS


def _deferred(x: Sharded, shape: Any, compute: Any, adjoint: Any, adapt: Any) -> Tensor:
    deferred = defer(x.call, x.held, shape, compute, adjoint)
    deferred.origin = Origin(x, adapt)
    return deferred


def _feeds_model(x: Tensor) -> bool:
    """Whether `x` is a hidden state, whose gradient also comes from later layers."""
    return type(x) is Sharded and x.is_used and x.held.requires_grad


def _with_origin(x: Tensor, value: Tensor, adapt: Any = None) -> Tensor:
    """The plain `value`, unless its gradient would miss a part of that of `x`."""
    if not (_feeds_model(x) and _has_token_axis(x)):
        return value
    assert type(x) is Sharded
    copy = make(x.call, value)
    copy.origin = Origin(x, adapt)
    return copy


def _own_samples(call: SplitCall, path: str, x: Tensor, samples: Samples, waits: bool) -> Tensor:
    rank, counts = call.group.rank, samples.counts
    owner = call.owner(torch.repeat_interleave(torch.tensor(counts, device="cpu")))
    shape = [counts[rank], *x.shape[1:]]
    is_pooled = x.ndim == 1 or (x.ndim == 2 and path in ("logits", "pooler_output"))
    if samples.tokens and not is_pooled and max(samples.tokens) - x.shape[1] in (0, 1):
        shape[1] -= max(samples.tokens) - samples.tokens[rank]  # predictions have 1 less

    def own(y: Tensor) -> Tensor:
        part: Tensor = form(y, (0,), owner)
        return part if list(part.shape) == shape else part[:, : shape[1]]

    if not (waits and is_split(x)):
        return _with_origin(x, own(x), own)
    whole, split = x.shape, (x.axes, x.owner)

    def adjoint(grad: Tensor) -> Tensor:
        grad = F.pad(grad, (0, 0) * (len(shape) - 2) + (0, whole[1] - shape[1]))
        return moves.convert(call, grad, whole, ((0,), owner), split)

    return _deferred(x, shape, lambda: own(x), adjoint, own)


def unwrap_state(model: nn.Module) -> None:
    """A buffer or parameter that the call has replaced must be whole, for one rank to save."""
    for module in model.modules():
        for table, is_buffer in ((buffers_of(module), True), (parameters_of(module), False)):
            for name, x in [(name, x) for name, x in table.items() if type(x) is Sharded]:
                whole = form(x)
                table[name] = whole if is_buffer else nn.Parameter(whole.detach(), x.requires_grad)
