"""Gives the outputs of a split call the form in which the script gets them."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from seqsync.errors import warn
from seqsync.torch._compat import buffers_of, parameters_of
from seqsync.torch._models.family import Samples
from seqsync.torch._models.structure import map_tensors
from seqsync.torch._sharded import head, moves, reads
from seqsync.torch._sharded.after import has_few_values
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall
from seqsync.torch._sharded.functions import entered
from seqsync.torch._sharded.placement import NOBODY, Split
from seqsync.torch._sharded.tensor import (
    Origin,
    Sharded,
    current,
    defer,
    entries,
    from_local,
    full_tensor,
    is_split,
    local_template,
    to_local,
)

WHOLE_BYTES = 1 << 20  # an output up to this size is gathered, so that one rank can read it alone


def complete(call: SplitCall, outputs: Any, samples: Samples | None, input_bytes: int) -> Any:
    done: dict[int, Tensor] = {}
    compared: list[Tensor] = []  # only the script's loss passes them a gradient

    def each(path: str, x: Tensor) -> Tensor:
        if type(x) is not Sharded and x.is_leaf and x.requires_grad:  # such as a parameter
            return x
        call.operator = f"the output {path}".strip()
        for entry in entries(current(x)) if type(x) is Sharded else [x]:
            call.watch(entry)
        is_large = is_split(x) and _is_large(path, x, input_bytes)
        if samples and x.shape[:1] == (sum(samples.counts),):
            return _own_samples(call, path, x, samples, is_large and path == "logits")
        if samples and is_split(x) and not path.startswith("router_logits"):
            warn(
                f"{call.operator} has shape {tuple(x.shape)}, whose first axis is not the "
                f"{sum(samples.counts)} samples of all ranks; it holds them all, not this rank's"
            )
        if is_large:
            return x
        is_final = not x.cached_layouts if is_split(x) else not _feeds_model(x)
        value = full_tensor(x)
        if is_final:
            compared.append(value)
        if _feeds_model(x) and not _has_token_axis(x):  # a plain tensor can afford the averaging
            call.group.average_gradient(value)
        return _with_origin(x, value)

    def once(path: str, x: Tensor) -> Tensor:
        return done[id(x)] if id(x) in done else done.setdefault(id(x), each(path, x))

    outputs = map_tensors(outputs, once)
    reads.share(done.values())
    if samples is None:
        call.expect_equal_gradients(compared)
    return outputs


def _has_token_axis(x: Tensor) -> bool:
    return is_split(x) or max(x.shape[:-1], default=0) >= MIN_TOKENS


def _is_large(path: str, x: Sharded, input_bytes: int) -> bool:
    """A prediction of the size of an input, as that of a diffusion model, counts as small."""
    if path == "logits":
        bound = head.SMALL_BYTES
    else:
        bound = max(WHOLE_BYTES, 0 if "hidden_state" in path else 2 * input_bytes)
    return x.numel() * x.itemsize > bound and not has_few_values(x)


def _feeds_model(x: Tensor) -> bool:
    """Whether `x` is a hidden state, whose gradient also comes from later layers."""
    return type(x) is Sharded and x.is_used and local_template(x).requires_grad


def _with_origin(x: Tensor, value: Tensor, adapt: Any = None) -> Tensor:
    """The plain `value`, unless its gradient would miss a part of that of `x`."""
    if not (_feeds_model(x) and _has_token_axis(x)):
        return value
    assert type(x) is Sharded
    copy = from_local(x.call, value)
    copy.origin = Origin(x, adapt)
    return copy


def _own_samples(call: SplitCall, path: str, x: Tensor, samples: Samples, waits: bool) -> Tensor:
    rank, counts = call.group.rank, samples.counts
    ranks = torch.repeat_interleave(torch.tensor(counts, device="cpu")).to(torch.int16)
    shape = [counts[rank], *x.shape[1:]]
    axes: tuple[int, ...] = (0,)
    is_pooled = x.ndim == 1 or (x.ndim == 2 and path in ("logits", "pooler_output"))
    if samples.tokens and not is_pooled and max(samples.tokens) - x.shape[1] in (0, 1):
        less = max(samples.tokens) - x.shape[1]  # predictions have 1 less
        lengths = torch.tensor(samples.tokens, device="cpu")[ranks.long(), None] - less
        ranks = ranks[:, None].where(torch.arange(x.shape[1], device="cpu") < lengths, NOBODY)
        shape[1], axes = samples.tokens[rank] - less, (0, 1)

    def target() -> Split:
        return Split(axes, call.memo(("own", ranks.shape), lambda: call.placement(ranks)))

    def own(y: Tensor) -> Tensor:
        part: Tensor = to_local(y, *target())
        return part.reshape(shape) if len(axes) == 2 else part

    if not (waits and is_split(x)):
        return _with_origin(x, own(x), own)
    whole, split = x.shape, Split(x.axes, x.placement)

    def adjoint(grad: Tensor) -> Tensor:
        part = grad.flatten(0, 1)[None] if len(axes) == 2 else grad
        return moves.convert(call, part, whole, target(), split, may_fill=True)

    def redo(function: Any) -> Tensor:
        if is_split(x) and call.ranks_may_differ:
            call.reads.agree(~x.shared_id << 32, [x])
        with entered(call):
            return _own_samples(call, path, function(x), samples, waits)

    call.reads.share(x)
    deferred = defer(call, local_template(x), shape, lambda: own(x), adjoint)
    deferred.origin = Origin(x, own, redo)
    return deferred


def kept_in_attributes(model: nn.Module) -> dict[str, Tensor]:
    """The sharded tensors that the forward pass has left in modules, as for logging."""
    kept: dict[str, Tensor] = {}
    for path, module in model.named_modules():
        attributes = vars(module)
        if Sharded in map(type, attributes.values()):
            kept.update({f"{path}.{name}": x for name, x in attributes.items() if is_split(x)})
    return kept


def unwrap_state(model: nn.Module) -> None:
    """A buffer or parameter that the call has replaced must be whole, for one rank to save."""
    for module in model.modules():
        for table, is_buffer in ((buffers_of(module), True), (parameters_of(module), False)):
            for name, x in [(name, x) for name, x in table.items() if type(x) is Sharded]:
                whole = full_tensor(x)
                table[name] = whole if is_buffer else nn.Parameter(whole.detach(), x.requires_grad)
