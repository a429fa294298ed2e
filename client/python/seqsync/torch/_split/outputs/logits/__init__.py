"""Keeps the owner of a batch from holding all its logits, although its script computes the loss.

    logits = defer(formula, operands)        # computes nothing
    logits = logits[:, :-1].float()          # nor do the operators of `rules.py`
    loss = F.cross_entropy(logits.mT, y)     # those of `reductions.py` run on blocks of rows

Any other use computes them whole, once. Nothing here communicates.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks

from seqsync.torch._core.structure import map_tensors, tensors_of
from seqsync.torch._internals import compat
from seqsync.torch._sharded.kernels.row_losses import UncomputedLogits
from seqsync.torch._sharded.logits import head_chunks
from seqsync.torch._sharded.logits.formula import Formula, side_by_side
from seqsync.torch._sharded.rules.gradients import is_hook_of_fabric
from seqsync.torch._split.outputs.logits import reductions, rules
from seqsync.torch._split.outputs.logits.tensor import (
    LARGE_BYTES,
    TermTensor,
    as_plain,
    gradients_of,
    is_deferred,
)
from seqsync.torch._split.outputs.logits.terms import Linear, RowWise, Term, heads_of
from seqsync.torch._split.outputs.methods import READ_MEMORY, RUN_BACKWARD, name_of, run_backward

_CHANGE_HISTORY = "requires_grad_ detach_ requires_grad=".split()
_SMALL_EXTRACT = 8  # so many of them have no more elements than the head's weight


def defer(formula: Formula, operands: Sequence[Tensor]) -> Tensor:
    """Returns `formula.compute(operands)` without computing it.

    Nothing may write to `operands` later. Inside a custom autograd function or a backward pass,
    any step after the linear layers computes the logits.
    """
    return formula.compute(operands, _deferred_linear)


def _deferred_linear(*operands: Tensor) -> Tensor:
    with saved_tensors_hooks(Tensor.detach, lambda x: x):  # `save_on_cpu` would copy the operands
        return _head(Linear(*operands), *operands)


def computed(x: Tensor) -> Tensor:
    """Returns deferred logits as a plain tensor that shares their memory, and any other as is."""
    return as_plain(x, "a use as a plain tensor")


def parts_of(x: Tensor) -> tuple[Formula, list[Tensor]] | None:
    """Returns the arguments with which `defer` gives `x` again, if there are any."""
    if not (isinstance(x, OwnLogits) and is_deferred(x)):
        return None
    return _parts_of_term(x.term, x.term.passes_gradient, set())


def _parts_of_term(
    term: Term, passes_gradient: bool, seen: set[Term]
) -> tuple[Formula, list[Tensor]] | None:
    """Turns a row-wise function of linear layers into a formula, if it reads each only once."""
    if term in seen or term.needs_whole_gradient() or term.passes_gradient != passes_gradient:
        return None
    seen.add(term)
    if isinstance(term, Linear):
        operands = [x.read() if x.original is None else x.original for x in term.operands]
        return Formula(has_bias=len(operands) > 2), operands
    if not (isinstance(term, RowWise) and term.is_step):
        return None
    found = [parts for x in term.parents if (parts := _parts_of_term(x, passes_gradient, seen))]
    if len(found) < len(term.parents):
        return None
    formulas, tensors = zip(*found, strict=True)
    if len(found) == 1:
        return formulas[0].then(term.on_rows), tensors[0]
    formulas, hidden = side_by_side(formulas, [own[0] for own in tensors])
    weights = [weight for own in tensors for weight in own[1:]]
    return Formula(parts=formulas, join=term.on_rows), [hidden, *weights]


def padded(
    pad: Callable[..., Any], tensor: Any, dim: int = 0, pad_index: int = 0, pad_first: bool = False
) -> Any:
    """Returns `pad(tensor, ...)` of accelerate, in which deferred logits stay deferred.

    It pads their positions in their place, and so makes the same collectives.
    """
    deferred = {
        path: x
        for path, x in tensors_of([tensor]).items()
        if is_deferred(x) and 0 <= dim < x.ndim - 1
    }

    def positions(path: str, x: Tensor) -> Tensor:
        if path not in deferred:
            return x
        sizes = [size if axis == dim else 1 for axis, size in enumerate(x.shape)]
        return torch.arange(x.shape[dim], device=x.device).view(sizes) + pad_index + 1

    def rows(path: str, numbers: Tensor) -> Tensor:
        if path not in deferred:
            return numbers
        index = (numbers.flatten() - pad_index - 1).clamp(min=0)
        subscript: Any = *[slice(None)] * dim, index
        return deferred[path][subscript].masked_fill(numbers == pad_index, pad_index)

    (stand_ins,) = map_tensors([tensor], positions)
    return map_tensors([pad(stand_ins, dim, pad_index, pad_first)], rows)[0]


class _Head(torch.autograd.Function):
    """Stands for the head's linear layer in the script's graph.

    Its backward method only has work if the whole gradient is computed.
    """

    @staticmethod
    def forward(ctx: Any, term: Linear, hidden: Tensor, *weights: Tensor) -> Tensor:
        ctx.set_materialize_grads(False)
        ctx.save_for_backward(hidden, *weights)
        geometry = weights[0].new_empty((*hidden.shape[:-1], term.classes), device="meta")
        return OwnLogits.of(term, geometry, hidden.device)

    @staticmethod
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, ...]:
        if grad is None:
            return (None,) * len(ctx.needs_input_grad)
        with torch.enable_grad():
            operands = [x.view_as(x) for x in ctx.saved_tensors]  # without the hooks of `x`
            stand_in = head_chunks.stand_in(Formula(has_bias=len(operands) > 2), operands)
        return None, *gradients_of([stand_in], operands, [computed(grad)])


_head: Callable[..., Tensor] = compat.raw_apply(_Head)


class OwnLogits(TermTensor, UncomputedLogits):
    """Stands for deferred logits, or for the deferred result of an operator on them."""

    @compat.uncompiled
    def apply_in_blocks(self, function: type, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        return reductions.apply_kernel(function, args, kwargs)

    @classmethod
    @compat.uncompiled
    def __torch_function__(
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = compat.all_options(func, kwargs)
        result = reductions.apply(func, args, kwargs)
        if result is not NotImplemented:
            return result
        if func in RUN_BACKWARD:
            return run_backward(func, args, kwargs)
        name = name_of(func)
        if args and isinstance(args[0], OwnLogits):
            result = _run_method(name, func, args[0], args[1:], kwargs)
            if result is not NotImplemented:
                return result
        with compat.without_subclasses():
            result = func(*args, **kwargs)
        # In a custom function, `x.contiguous()` usually precedes a kernel that needs the memory.
        if name == "contiguous" and compat.in_custom_function(None):
            return as_plain(result, "a custom autograd function")
        return result

    @classmethod
    @compat.uncompiled
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        with compat.without_subclasses():
            result = rules.apply(func, args, kwargs)
            if result is NotImplemented and torch.is_inference_mode_enabled():
                result = func.decompose(*args, **kwargs)  # which autograd does otherwise
            if isinstance(result, OwnLogits) and _is_small_extract(result):
                return result.stored("a copy")
            return _run_whole(func, args, kwargs) if result is NotImplemented else result


def _is_small_extract(x: OwnLogits) -> bool:
    """Returns whether `x` is far smaller than the copy of the head that it would keep alive.

    A validation may collect the last logits of each batch.
    """
    is_view = x.memory.term is not x.term
    if is_view or torch.is_grad_enabled() or x.nbytes >= LARGE_BYTES:
        return False
    weights = (head.operands[1].read() for head in heads_of([x.term]))
    return any(_SMALL_EXTRACT * x.numel() <= weight.numel() for weight in weights)


def _run_method(
    name: str, func: Any, x: OwnLogits, rest: Sequence[Any], kwargs: dict[str, Any]
) -> Any:
    """Handles the methods that are no operators. `NotImplemented` lets PyTorch run them on `x`."""
    if name in READ_MEMORY:
        return func(x.for_method(name), *rest, **kwargs)
    if name == "data=":
        x.stored("an assignment to .data")
        return x.become(computed(rest[0]).detach())
    if name in _CHANGE_HISTORY:
        x.stored(name.rstrip("="))
    # An operand of the head also shows FSDP that the backward pass begins.
    if name == "register_hook" and compat.is_fsdp_hook_on_output(*rest, **kwargs):
        handles = []
        for head in heads_of([x.term]):
            operands = [each.original for each in head.operands if each.original is not None]
            handles += [first.register_hook(*rest, **kwargs) for first in operands[:1]]
        if handles:
            return handles[0]
    if name == "retain_grad" or (
        name == "register_hook" and not is_hook_of_fabric(*rest, **kwargs)
    ):
        x.observe(name)
    return NotImplemented


def _run_whole(operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    schema = compat.schema_of(operator)
    name = schema.name
    only_reads = name.startswith("aten::") and not (schema.is_mutable or operator.is_view)

    def values_of(x: OwnLogits) -> Tensor:
        is_small = _SMALL_EXTRACT * x.numel() <= x.memory.geometry.numel()
        if only_reads and is_small and is_deferred(x):  # as the last token, which needs no others
            return x.of(x.term, torch.empty_like(x.geometry), x.device).stored(name)
        return x.stored(name)

    values, options = compat.tree_map_only(OwnLogits, values_of, (args, kwargs))
    result = operator(*values, **options)
    OwnLogits.follow_writes(operator, (args, kwargs), (values, options))
    return result
