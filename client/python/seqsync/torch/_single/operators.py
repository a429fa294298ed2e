"""Turns the script's operators on sharded tensors into orders.

During a call, a function mode also sees the operators on plain tensors. The split begins where a
costly one has many tokens.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from seqsync import _patches
from seqsync._patching import patched
from seqsync.torch._internals import compat
from seqsync.torch._sharded import dispatch
from seqsync.torch._sharded.attention import masks
from seqsync.torch._sharded.call import is_bypassed, running
from seqsync.torch._sharded.interop import custom, unpatched
from seqsync.torch._sharded.operators import Kwargs, Op, is_builtin, replace_tensors, tensors_in
from seqsync.torch._sharded.reporting import observer
from seqsync.torch._sharded.reporting.activations import measuring
from seqsync.torch._sharded.rules import gradients, metadata
from seqsync.torch._sharded.rules.pointwise import POINTWISE
from seqsync.torch._sharded.tensor import Sharded, defer, from_local, is_split
from seqsync.torch._single import alone, copies, hooks, kernels, patches, settings, table_rows
from seqsync.torch._single.orders import order, publish
from seqsync.torch._single.process import UnsendableError, has_number, process

_ATTENTION = "scaled_dot_product_attention"
_CONVOLUTIONS = [f"conv{kind}{n}d" for kind in ("", "_transpose") for n in (1, 2, 3)]
_PRODUCTS = "matmul __matmul__".split()
# Autocast casts all operands of these to 16 bits.
_IN_16_BITS = {*_CONVOLUTIONS, *_PRODUCTS, *"linear addmm mm bmm baddbmm".split()}
# The script answers these queries alone. The last two need a view to be up to date.
_OF_SHAPES = metadata.of_wrapper, metadata.of_strides, metadata.compare_with_marker
_OF_SHAPES += metadata.like_other, metadata.type_name  # type: ignore[assignment]
_OF_HISTORY = metadata.of_shard, gradients.gradient_node


class _Beginning(NamedTuple):
    position: int  # of the input among the arguments
    channels: int | None  # its axis that has no tokens
    least_axes: int = 2


_BEGINNINGS = {
    **dict.fromkeys(["linear", "multi_head_attention_forward"], _Beginning(0, -1)),
    **dict.fromkeys(_CONVOLUTIONS, _Beginning(0, 1)),
    **dict.fromkeys([*_PRODUCTS, _ATTENTION, "tensordot", "inner"], _Beginning(0, -1, 3)),
    "addmm": _Beginning(1, -1),
    "embedding": _Beginning(0, None, 1),
}


class SplittingMode(TorchFunctionMode):
    """Begins the split, and notices writes to the tensors of which helpers keep copies."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = compat.all_options(func, kwargs)
        entry = dispatch.look_up(func)
        if entry.may_be_patch and (replaced := unpatched.replaced_by(func)):
            if compat.function_modes():  # In the plain run too, those get the script's wrapper.
                return replaced.original(*args, **kwargs)
            with _patches.original_function(*replaced):  # The script's wrapper is running already.
                return self.__torch_function__(replaced.original, types, args, kwargs)
        if running.is_agreed or torch.compiler.is_dynamo_compiling():
            return func(*args, **kwargs)
        if entry.writes or kwargs:
            copies.note_writes(_targets(entry, args, kwargs))
        if compat.is_mutating_operator(func):
            copies.note_writes(tensors_in((args, kwargs), []))
        if Sharded not in types and entry.name in _BEGINNINGS and running.call:
            if (position := _beginning(entry.name, args)) is not None:
                # Other modes come first, and then `Sharded` passes it to `on_function`.
                wrapper = from_local(running.call, args[position])
                args = *args[:position], wrapper, *args[position + 1 :]
        return func(*args, **kwargs)


def _targets(entry: dispatch.KnownOperator, args: Sequence[Any], kwargs: Kwargs) -> list[Tensor]:
    writes_first = entry.writes or kwargs.get("inplace") is True
    first = args[:1] or kwargs.get("tensor")  # as `nn.init` passes it
    return tensors_in([kwargs.get("out"), first if writes_first else None], [])


def _beginning(name: str, args: Sequence[Any]) -> int | None:
    """Returns the position of the input, if the operator should begin to split it."""
    position, channels, least_axes = _BEGINNINGS[name]
    call = running.call
    if call is None or len(args) <= position or is_bypassed():
        return None
    x = args[position]
    is_whole = type(x) is Tensor or (type(x) is Sharded and not has_number(x))
    if not is_whole or x.device != process.device or x.ndim < least_axes or x.is_nested:
        return None
    if name == _ATTENTION:
        tokens = x.shape[-2]
    elif channels is None:
        tokens = 0 if x.is_floating_point() else x.numel()
    else:
        tokens = x.numel() // max(x.shape[channels], 1)
    return position if tokens > call.most_whole_tokens else None


def on_function(func: Any, args: Any, kwargs: Kwargs) -> Any:
    """Takes the place of `dispatch.on_function` in the script."""
    if running.is_agreed:
        return dispatch.on_function(func, args, kwargs)
    entry = dispatch.look_up(func)
    if entry.may_be_patch and (replaced := unpatched.replaced_by(func)):
        with _patches.original_function(*replaced):
            return on_function(replaced.original, args, kwargs)
    tensors = tensors_in((args, kwargs), [])
    begins = None
    if not any(map(has_number, tensors)):
        begins = _beginning(entry.name, args) if entry.name in _BEGINNINGS else None
        if begins is None:  # Only the script has these tensors, such as a mask that is not built.
            with patched(running, "call", None):
                return dispatch.on_function(func, args, kwargs)
    elif (answer := _answer(entry, func, args, kwargs)) is not NotImplemented:
        return answer
    if func in custom.given or (entry.rule and not is_builtin(func)):
        rule = custom.given.get(func)
        return kernels.run(kernels.as_registered, func, rule, func, args, kwargs)
    return _order(entry, func, args, kwargs, begins)


def _answer(entry: dispatch.KnownOperator, func: Any, args: Any, kwargs: Kwargs) -> Any:
    """Returns the result of a call that is no order of an operator, or else `NotImplemented`."""
    query = entry.query
    x = args[0] if args else None
    if is_split(x) and _returns_input(entry.name, x, args[1:], kwargs):
        return x
    if query is None:
        return NotImplemented
    op = Op(entry.name, func, args, kwargs, running.call)  # type: ignore[arg-type]
    if query in _OF_SHAPES:
        return query(op)
    if query in _OF_HISTORY and not entry.name.startswith("new"):
        if type(x) is not Sharded or x.is_stale:
            return NotImplemented
        return hooks.guard_node(query(op)) if query is gradients.gradient_node else query(op)
    if query is gradients.register_hook:
        return hooks.add_hook(args[0], op.get(1, "hook"))
    if query is gradients.backward or func is torch.autograd.grad:
        return hooks.run_pass(op)
    return NotImplemented


def _returns_input(name: str, x: Tensor, others: Sequence[Any], kwargs: Kwargs) -> bool:
    """Models often cast a tensor to the type that it has, and drop nothing out."""
    if name == "dropout":
        return not (kwargs.get("p", 1) and kwargs.get("training", 1))
    if name == "float":
        return x.dtype is torch.float32 and not kwargs
    if name != "to" or not kwargs.keys() <= {"dtype", "device"}:
        return False
    targets = *others, *kwargs.values()
    return all(y is x.dtype or (type(y) is torch.device and y == x.device) for y in targets)


def _order(
    entry: dispatch.KnownOperator, func: Any, args: Any, kwargs: Kwargs, begins: int | None
) -> Any:
    name = entry.name
    path = compat.path_of(func) if not entry.may_be_patch else None
    cause = kernels.NO_RULE if path is None else _why_alone(entry, func, args, kwargs)
    if cause is None:
        states = settings.random_states() if _draws(name, args, kwargs) else None
        prepared = _prepared(entry, args, kwargs)
        has_kernels = not (_is_view(entry) or entry.rule is POINTWISE or name == "to")
        try:
            return order(_operator, path, *prepared, begins, states, reads_kernels=has_kernels)
        except UnsendableError as error:
            cause = str(error)
    return alone.run(name, func, args, kwargs, cause, is_opaque=path is None)


def _why_alone(entry: dispatch.KnownOperator, func: Any, args: Any, kwargs: Kwargs) -> str | None:
    """Returns the cause for which the helpers cannot run an operator. An empty one is no loss."""
    if is_bypassed():
        return ""
    if (entry.writes or kwargs) and not all(map(has_number, _targets(entry, args, kwargs))):
        return ""  # A plain tensor is whole anyway.
    if _is_view(entry):
        return None  # It computes nothing, and a write to its result must reach the shards.
    if unknown := patches.unknown_surroundings():
        return f"helpers lack {unknown}"
    if patches.calls_patch(func):
        return "it calls a function of PyTorch that the script has replaced"
    if kwargs.get("sparse") is True:
        return "the sum of its gradients would be dense"
    if entry.name in ("to", "cuda") and _names_other_gpu(args[1:], kwargs):
        return "its result is on another GPU"
    return None


def _is_view(entry: dispatch.KnownOperator) -> bool:
    return entry.rule is not None and entry.rule.kind == "view" and entry.name != "einsum"


def _names_other_gpu(args: Sequence[Any], kwargs: Kwargs) -> bool:
    device: Any = kwargs.get("device", args[0] if args else None)
    if type(device) not in (str, int):
        return False
    device = torch.device(device)
    return device.type != "cpu" and device.index not in (None, process.device.index)


def _draws(name: str, args: Sequence[Any], kwargs: Kwargs) -> bool:
    if name == _ATTENTION:
        return bool(kwargs.get("dropout_p", args[4] if len(args) > 4 else 0))
    return _may_draw(name)


@functools.cache
def _may_draw(name: str) -> bool:
    packet: Any = getattr(torch.ops.aten, name, None)
    overloads = (
        [getattr(packet, x) for x in packet.overloads()] if compat.is_operator(packet) else []
    )
    is_tagged = any(torch.Tag.nondeterministic_seeded in x.tags for x in overloads)
    return is_tagged or any(word in name for word in ("drop", "attention", "gumbel", "fractional"))


def _prepared(entry: dispatch.KnownOperator, args: Any, kwargs: Kwargs) -> tuple[Any, Kwargs]:
    """Replaces the plain operands for which the helpers should get something smaller."""
    name = entry.name
    if entry.rule is POINTWISE and not name.endswith("_like"):
        return table_rows.split_tables(args, kwargs)
    if name == _ATTENTION:
        mask = kwargs.get("attn_mask", args[3] if len(args) > 3 else None)
        replacements = {id(mask): _described(mask)} if type(mask) is Tensor else {}
    elif name in _IN_16_BITS and torch.is_autocast_enabled(process.device.type):
        weights = (x for x in tensors_in((args, kwargs), []) if _is_cached_by_autocast(x))
        replacements = {id(x): _cast_by_autocast(x) for x in weights}
    else:
        return args, kwargs
    prepared: tuple[Any, Kwargs] = replace_tensors((args, kwargs), replacements)
    return prepared


def _described(mask: Tensor) -> Tensor:
    """Returns a deferred mask in the place of a large one whose keys are ranges."""
    call = running.call
    is_square = mask.ndim > 1 and mask.shape[-1] == mask.shape[-2]
    if not (call and is_square and mask.is_contiguous() and mask.nbytes >= copies.LARGE_BYTES):
        return mask
    with compat.without_modes():
        keys = masks.keys_of_tensor(mask, mask.shape[-1])
        if keys is None:
            return mask
        deferred = defer(call, mask.new_empty(0), mask.shape, lambda: mask)
    deferred.mask_info = masks.MaskInfo(lambda: keys, is_bool=mask.dtype == torch.bool)
    return deferred


def _is_cached_by_autocast(x: Tensor) -> bool:
    if type(x) is Sharded or x.dtype != torch.float32 or x.device != process.device:
        return False
    return x.requires_grad and x.is_leaf and torch.is_autocast_cache_enabled()


def _cast_by_autocast(weight: Tensor) -> Tensor:
    """Returns the cast that the plain run uses, which is an old one if the block has outlasted an
    update of the weights. PyTorch does not show its cache, but PReLU with a slope of 1 reads it.
    """
    saved: list[Tensor] = []
    hooks = torch.autograd.graph.saved_tensors_hooks(saved.append, lambda _: weight)
    with compat.without_modes(), hooks:
        copy = torch.prelu(weight, _slope(weight.device))
    return saved[0] if saved else copy


@functools.cache
@torch.inference_mode(False)
def _slope(device: torch.device) -> Tensor:
    return torch.ones(1, dtype=torch.float32, device=device)


@functools.cache
def _function_at(path: str) -> Any:
    return operator.attrgetter(path)(torch)


def _operator(
    path: str, args: Any, kwargs: Kwargs, begins: int | None, states: list[bytes] | None
) -> Any:
    given = tensors_in((args, kwargs), [])
    if begins is not None:
        assert running.call and not is_split(args[begins])
        args = replace_tensors(args, {id(args[begins]): from_local(running.call, args[begins])})
    run = observer.on_function if measuring.current else dispatch.on_function
    with settings.drawing_from(states):
        return publish(run(_function_at(path), args, kwargs), given)
