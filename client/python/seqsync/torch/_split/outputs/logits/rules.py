"""Defers the results of the ATen operators that work row by row on deferred logits.

These rules run below autograd and autocast. A composite function such as `flatten`, `type_as` or
`kl_div` arrives as its parts.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._split.outputs.logits.tensor import TermTensor, is_deferred, is_uncomputed
from seqsync.torch._split.outputs.logits.terms import (
    Codebooks,
    Concatenation,
    Plain,
    RowWise,
    Selection,
    Term,
    TermOperand,
    heads_of,
    row_shape,
)

_MAX_DEPTH = 100  # of a term, which is evaluated by recursion

_VIEWS = """view _unsafe_view squeeze unsqueeze permute transpose t slice select split
    split_with_sizes unbind""".split()
_UNTAGGED_POINTWISE = "_to_copy clone masked_fill where rsub xlogy softplus hardtanh".split()
_WRITES = "add_ sub_ mul_ div_ tanh_ clamp_ masked_fill_".split()
_SOFTMAXES = "_softmax _log_softmax".split()
_FACTORIES = """empty_like zeros_like ones_like full_like rand_like randn_like new_empty new_zeros
    new_ones new_full new_empty_strided""".split()


def apply(operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Returns the result of `operator` without computing any logits, or else `NotImplemented`."""
    namespace, _, name = compat.schema_of(operator).name.partition("::")
    if namespace != "aten":
        return NotImplemented
    if name in ("cat", "stack"):
        return _joined(operator, *args, **kwargs) if "out" not in kwargs else NotImplemented
    if compat.schema_of(operator).is_mutable:
        return _write(name, operator, args, kwargs) if name in _WRITES else NotImplemented
    # After a write to a view, autograd makes that view again from its base, whose term is outdated.
    is_usable = is_uncomputed if name in (*_VIEWS, "alias") else is_deferred
    deferred = [each for each in args if is_usable(each)]
    if not deferred:
        return NotImplemented
    x = deferred[0]
    if name == "detach":  # by which autograd also saves a result
        return _alias(x, passes_gradient=False)
    if name in _FACTORIES and x is args[0]:
        device = kwargs.get("device") or x.device
        return operator(x.geometry, *args[1:], **kwargs | {"device": device})
    if not may_defer() or max(each.term.depth for each in deferred) > _MAX_DEPTH:
        return NotImplemented
    if name in _UNTAGGED_POINTWISE or torch.Tag.pointwise in operator.tags:
        return _pointwise(operator, x, args, kwargs)
    return _by_axis(name, operator, x, args, kwargs) if x is args[0] else NotImplemented


def may_defer() -> bool:
    """Gradients are never deferred. Nor is what a custom function reads, since it has its own."""
    return not (compat.in_backward() or compat.in_custom_function(None) or compat.in_transform())


def _write(name: str, operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Runs a pointwise operator in place, by giving its target another term."""
    x = args[0]
    if not is_deferred(x) or (x.requires_grad and not torch.is_grad_enabled()):
        return NotImplemented
    overload = compat.schema_of(operator).overload_name or "default"
    result = apply(getattr(getattr(torch.ops.aten, name[:-1]), overload), args, kwargs)
    dtype = x.dtype
    if result is NotImplemented or not torch.can_cast(result.dtype, dtype):
        return NotImplemented
    x.overwrite(RowWise(lambda rows: rows.to(dtype), [result.term], x.term.axis, is_step=True))
    return x


def _joined(operator: Any, tensors: Sequence[Any], dim: int = 0) -> Any:
    """Runs `cat` or `stack` along another axis than the classes, which must be last."""
    deferred = list(filter(is_deferred, tensors))
    if not (deferred and may_defer()):
        return NotImplemented
    x = deferred[0]
    if not all(_can_join(y, x) for y in tensors):
        return NotImplemented
    try:
        geometry = operator(list(map(_geometry, tensors)), dim)
    except (RuntimeError, IndexError):  # the run on the values raises PyTorch's usual error
        return NotImplemented
    dim %= geometry.ndim
    # A validation may collect the logits of its batches, each with its own copy of the head.
    weights = (head.operands[1].read() for head in heads_of(y.term for y in deferred))
    kept_bytes = sum({weight.data_ptr(): weight.nbytes for weight in weights}.values())
    if dim == geometry.ndim - 1 or kept_bytes > geometry.nbytes:
        return NotImplemented
    parents = [
        y.term if is_deferred(y) else Plain(TermOperand(y, copy=True), y.shape, x.term.axis)
        for y in tensors
    ]
    counts = [y.shape[:-1].numel() for y in tensors]
    ranges = torch.arange(sum(counts), device=x.device).split(counts)
    numbers = [own.view(y.shape[:-1]) for own, y in zip(ranges, tensors, strict=True)]
    rows = Concatenation(parents, counts)
    return x.of(Selection(rows, operator(numbers, dim), geometry.ndim - 1), geometry, x.device)


def _can_join(y: Any, x: TermTensor) -> bool:
    """Returns whether `y` can stand beside `x`. Some chunks of a head may be plain."""
    if (y.ndim, y.dtype, y.device) != (x.ndim, x.dtype, x.device):
        return False
    if is_deferred(y):
        return bool(y.term.axis == y.ndim - 1 and y.term.depth <= _MAX_DEPTH)
    return fits(y, x) and y.numel() <= x.numel()


def _by_axis(
    name: str, operator: Any, x: TermTensor, args: Sequence[Any], kwargs: dict[str, Any]
) -> Any:
    """Handles the operators that treat the classes differently from the other axes."""
    if name == "alias":
        return _alias(x, torch.is_grad_enabled())
    if name == "index":
        return _index(x, args[1])
    is_over_classes = name in (*_SOFTMAXES, "slice") and _is_class_axis(x, *args[1:2])
    if name in _SOFTMAXES and is_over_classes:
        (half_to_float,) = args[2:]
        dtype = torch.float32 if half_to_float else x.dtype
        term = RowWise(
            lambda y: operator(y, -1, half_to_float), [x.term], x.term.axis, is_step=True
        )
        return x.of(term, x.geometry.new_empty(x.shape, dtype=dtype), x.device)
    if is_over_classes:
        bounds = args[2:]
        term = RowWise(lambda rows: operator(rows, 1, *bounds), [x.term], x.term.axis)
        return x.of(term, operator(x.geometry, *args[1:]), x.device, base=x)
    if name == "view" and (codebooks := _split_classes(x, args[1])) is not None:
        return codebooks
    return _view(operator, x, args[1:], kwargs) if name in _VIEWS else NotImplemented


def _is_class_axis(x: TermTensor, dim: int = 0) -> bool:
    return dim in (x.term.axis, x.term.axis - x.ndim)


def _alias(x: TermTensor, passes_gradient: bool) -> Tensor:
    term = RowWise(lambda rows: rows, [x.term], x.term.axis)
    term.passes_gradient = passes_gradient
    return x.of(term, x.geometry, x.device, base=x)


def _row_numbers(x: TermTensor) -> Tensor:
    shape = row_shape(x.shape, x.term.axis)
    return torch.arange(shape.numel(), device=x.device).view(shape)


def _view(operator: Any, x: TermTensor, rest: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Runs `operator` on the number of each element's row. The classes keep their stride of 0."""
    classes = x.shape[x.term.axis]
    if classes < 2 or torch.dtype in map(type, rest):
        return NotImplemented
    numbers = _row_numbers(x).unsqueeze(x.term.axis).expand(x.shape)
    try:
        geometries, layout = compat.tree_flatten(operator(x.geometry, *rest, **kwargs))
        parts = compat.tree_leaves(operator(numbers, *rest, **kwargs))
    except (RuntimeError, IndexError):  # it merges the classes with another axis, or is invalid
        return NotImplemented
    results = []
    for geometry, part in zip(geometries, parts, strict=True):
        axes = [i for i, size in enumerate(part.shape) if size == classes]
        axes = [i for i in axes if part.stride(i) == 0 or part.numel() == 0]
        if not axes:
            return NotImplemented
        term = Selection(x.term, part.select(axes[-1], 0), axes[-1])
        results.append(x.of(term, geometry, x.device, base=x))
    return compat.tree_unflatten(results, layout)


def _split_classes(x: TermTensor, shape: Any) -> Tensor | None:
    """Returns the view with this `shape`, if it cuts the classes into several codebooks."""
    if isinstance(shape, torch.dtype) or x.term.axis != x.ndim - 1 or not x.numel():
        return None
    try:
        geometry = x.geometry.view(shape)
    except (RuntimeError, ValueError):  # the run on the values raises PyTorch's usual error
        return None
    codes = geometry.shape[-1] if geometry.ndim else 1
    if not 1 < codes < x.shape[-1] or x.shape[-1] % codes:
        return None
    term = Codebooks(x.term, x.shape[-1] // codes, geometry.ndim - 1)
    return x.of(term, geometry, x.device, base=x)


def _index(x: TermTensor, indices: Sequence[Tensor | None]) -> Any:
    """Selects rows by masks or by tensors of positions."""
    tensors = [each for each in indices if each is not None]
    axes = len(indices) + sum(y.ndim - 1 for y in tensors if y.dtype in (torch.bool, torch.uint8))
    if x.term.axis != x.ndim - 1 or axes >= x.ndim:
        return NotImplemented
    if any(isinstance(each, TermTensor) for each in tensors):
        return NotImplemented
    numbers = torch.ops.aten.index(_row_numbers(x), indices)
    geometry = x.geometry.new_empty((*numbers.shape, x.shape[-1]))
    return x.of(Selection(x.term, numbers, numbers.ndim), geometry, x.device)


def _pointwise(operator: Any, x: TermTensor, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    positions = [i for i, each in enumerate(args) if isinstance(each, Tensor)]
    if not all(fits(args[i], x) for i in positions) or kwargs.get("device", x.device) != x.device:
        return NotImplemented
    if torch.Tag.nondeterministic_seeded in operator.tags or kwargs.get("pin_memory"):
        return NotImplemented
    options = {key: value for key, value in kwargs.items() if key != "device"}
    try:
        geometry = operator(*compat.tree_map_only(Tensor, _geometry, tuple(args)), **options)
    except (RuntimeError, TypeError):  # the run on the values raises PyTorch's usual error
        return NotImplemented
    if not isinstance(geometry, Tensor) or geometry.shape != x.shape:
        return NotImplemented
    options.pop("memory_format", None)
    template = [None if isinstance(each, Tensor) else each for each in args]

    def on_rows(*rows: Tensor) -> Tensor:
        given = dict(zip(positions, rows, strict=True))
        result: Tensor = operator(*(given.get(i, y) for i, y in enumerate(template)), **options)
        return result

    is_saved = operator is torch.ops.aten.mul.Tensor and x.requires_grad and torch.is_grad_enabled()
    parents = [term_of(args[i], x, is_saved) for i in positions]
    return x.of(RowWise(on_rows, parents, x.term.axis, is_step=True), geometry, x.device)


def _geometry(x: Tensor) -> Tensor:
    return torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device="meta")


def fits(other: Tensor, x: TermTensor) -> bool:
    """Returns whether the rows of `other` can be read together with those of `x`."""
    if isinstance(other, TermTensor):
        has_same_rows = other.shape == x.shape and other.term.axis == x.term.axis
        return is_deferred(other) and has_same_rows and other.device == x.device
    is_ordinary = type(other) in (Tensor, torch.nn.Parameter) and other.layout == torch.strided
    return is_ordinary and (other.device == x.device or (other.ndim == 0 and other.is_cpu))


def term_of(other: Tensor, x: TermTensor, is_saved: bool) -> Term:
    """Returns the term of an operand beside `x`.

    A plain one is copied, since nothing shows a later write to it in time. That is spared if it is
    as large as the logits and autograd has saved it, so that a write is an error in any case.
    """
    if isinstance(other, TermTensor):
        return other.term
    copy = not is_saved or other.shape != x.shape or other.is_inference()
    return Plain(TermOperand(other, copy), x.shape, x.term.axis)
