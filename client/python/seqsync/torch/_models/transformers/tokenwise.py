"""Modules whose code is known to treat each token alone run on plain local shards.

That saves the work of the rules, and experts neither read padding nor move tokens. For Llama's MLP
and RMSNorm, their copies in other models, and experts, `mlp(x)` amounts to:

    from_local(call, mlp(x.local), x.axes, x.placement)

If the script has changed such a module in any way, its operators run on the sharded tensor.
"""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.torch import pickles
from seqsync.torch._core.averaging.owners import shaped_weights
from seqsync.torch._internals import compat, fsdp1
from seqsync.torch._models.layers.rows import count_flops
from seqsync.torch._models.transformers import handles, script_code, sources
from seqsync.torch._models.wrap import (
    Args,
    Kwargs,
    Method,
    Wrapping,
    class_forward,
    in_graphs,
    run,
    wrap,
)
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import SplitCall, is_bypassed, running
from seqsync.torch._sharded.compiled import tiles
from seqsync.torch._sharded.interop import new_memory, traced
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._sharded.operators import Op
from seqsync.torch._sharded.reporting.activations import measuring
from seqsync.torch._sharded.semantics import foreign
from seqsync.torch._sharded.semantics.shape_errors import show_whole_shapes
from seqsync.torch._sharded.tensor import SplitTensor, current, from_local, is_split, to_local

_TOKENWISE_CHILDREN = nn.Linear, nn.SiLU, nn.GELU, nn.ReLU
_ACTIVATIONS = nn.functional.silu, nn.functional.gelu, nn.functional.relu
_LLAMA_METHODS = "LlamaMLP.forward", "LlamaRMSNorm.forward"


def is_experts(forward: object) -> bool:
    """Returns whether a forward method has the interface of `use_experts_implementation`."""
    return sources.home(forward) == "transformers.integrations.moe"


def _is_tokenwise(forward: object) -> bool:
    """Returns whether the source of a forward method is known to treat each token alone."""
    if is_experts(forward):
        return True
    return any(sources.is_copy(forward, "llama", name) for name in _LLAMA_METHODS)


def prepare(module: nn.Module) -> None:
    """Wraps a known module, unless its forward method is already replaced."""
    if _is_tokenwise(type(module).forward) and "forward" not in vars(module):
        wrap(module, _on_parts)


def _is_plain_child(child: nn.Module) -> bool:
    """Returns whether `child` is a linear layer or an activation, without a patch or a hook."""
    cls = type(child)
    if cls not in _TOKENWISE_CHILDREN and cls.__module__ != "transformers.activations":
        return False
    return "forward" not in vars(child) and not compat.hooks_of(child)


def _is_unchanged(call: SplitCall, module: nn.Module) -> bool:
    """Returns whether `module` still runs only known code. A script may patch it at any time."""
    children = list(module.children())
    if not all(map(_is_plain_child, children)):
        return False
    for name, function in script_code.callables_of(module).items():
        if name != "forward" and function not in _ACTIVATIONS:
            return False
    if script_code.in_forward(call, module, *children):
        return False
    forward = type(module).forward
    return call.memo(("tokenwise", forward), lambda: _is_tokenwise(forward))


def _has_whole_tokens(x: SplitTensor, others: list[Tensor]) -> bool:
    """Returns whether the ranks have even shares of whole tokens, for which `others` have rows."""
    feature_axis = x.ndim - 1
    if feature_axis in x.axes or not x.placement.balanced:
        return False
    if x.placement.skips_padding and not x.call.is_skipping:
        return False
    return all(isinstance(y, Tensor) and y.shape[:-1] == x.shape[:-1] for y in others)


def can_run_locally(call: SplitCall, module: nn.Module) -> bool:
    """Returns whether nothing in `module` needs whole tensors or whole gradients."""
    if is_bypassed() or compat.has_global_hooks() or call.hooked:
        return False
    if not _is_unchanged(call, module):
        return False
    # functional_call puts other tensors in place of the parameters.
    return all(isinstance(p, nn.Parameter) or fsdp1.is_managed(p) for p in module.parameters())


@pickles.named("on_parts")
def _on_parts(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Wrapping:
    """Runs `module` on the local shards of its inputs, if it can."""
    call = running.call
    if not (call and args and is_split(args[0]) and can_run_locally(call, module)):
        return (yield args, kwargs)
    return (yield from on_shards(module, args, kwargs))


def on_shards(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Wrapping:
    """Does the same for a module that `can_run_locally`, if the layout of its inputs allows it."""
    call = running.call
    assert call
    x = args[0]
    if not is_split(x) or not is_split(current(x)):
        return (yield args, kwargs)
    routing = [*args[1:], *kwargs.values()]  # for experts: each token's choices and their weights
    if not _has_whole_tokens(x, routing):
        return (yield args, kwargs)

    if log := operand_log.current():  # which sees no operator on plain shards
        log.add(type(module).__name__, module.parameters())
    x.is_used |= torch.is_grad_enabled()
    # Experts need a token to stay in the autograd graph.
    adds_token = is_experts(type(module).forward) and not x.local.numel()
    local_args = tuple(_local_input(call, y, x, adds_token) for y in args)
    local_kwargs = {name: _local_input(call, y, x, adds_token) for name, y in kwargs.items()}
    try:
        with entered(None), new_memory.paused():
            if not routing and _needs_tiles(call, module, x):
                result = _mlp_in_tiles(call, module, *local_args)
            else:
                result = yield local_args, local_kwargs
    except RuntimeError as error:
        show_whole_shapes(Op(type(module).__name__, module, args, kwargs, call), error)
        raise
    if call.in_forward:
        call.flops["split"] += count_flops(module, x, routing)
    if measurement := measuring.current:
        rows = routing[0].numel() if routing else x.shape[:-1].numel()
        width = max((n for shape, _ in shaped_weights(module) for n in shape), default=0)
        measurement.record_inner(rows * width * result.itemsize, result.requires_grad)
    if adds_token:
        result = result[:0]
    return from_local(call, result, x.axes, x.placement)


@in_graphs(_on_parts)
def _in_graph(module: nn.Module, forward: Method, args: Args, kwargs: Kwargs) -> object:
    """A stretch runs on plain shards anyway. But experts sort their tokens, which would end it."""
    has_routing = len(args) + len(kwargs) > 1
    if running.call is None or not has_routing:
        return forward(*args, **kwargs)
    handle = handles.of(module)
    if handle is None or not args:
        return NotImplemented
    return _experts(handle, *args, **kwargs)


def _example_output(handle: Tensor, hidden: Tensor, *args: object, **kwargs: object) -> Tensor:
    return hidden.clone()


@traced.node(example=_example_output, reason="routes this rank's tokens")
def _experts(handle: Tensor, *args: object, **kwargs: object) -> object:
    module = handles.module_of(handle)
    forward: Method = functools.partial(class_forward, module)
    call, hidden = running.call, args[0]
    if call and call.runtime.tile_tokens and not kwargs and is_split(hidden) and hidden.ndim == 2:
        if max(hidden.placement.layout.counts) > call.runtime.tile_tokens:
            forward = functools.partial(_in_tiles, call, module, forward)
    return run(_on_parts, module, forward, *args, **kwargs)


def _needs_tiles(call: SplitCall, module: nn.Module, x: SplitTensor) -> bool:
    """An MLP whose layer runs uncaptured is in no stretch, which would give it tiles."""
    tile_tokens = call.runtime.tile_tokens
    if not tile_tokens or not traced.is_enabled or not list(module.children()):
        return False
    return x.shape[:-1].numel() > tile_tokens * call.group.size


def _mlp_in_tiles(call: SplitCall, mlp: nn.Module, local: Tensor) -> Tensor:
    rows: Any = _in_tiles(call, mlp, functools.partial(class_forward, mlp), local.flatten(0, -2))
    result: Tensor = rows.unflatten(0, local.shape[:-1])
    return result


def _in_tiles(call: SplitCall, module: nn.Module, forward: Any, *inputs: Tensor) -> object:
    if running.call:  # `_on_parts` has left the operators to their rules
        return forward(*inputs)
    tile_tokens = call.runtime.tile_tokens
    assert tile_tokens
    count = tiles.count_for(len(inputs[0]), tile_tokens)
    if call.in_forward:
        call.tiled[f"{type(module).__name__}.forward", 1, count] += 1
    return tiles.run_module(module, forward, inputs, count)


def _local_input(call: SplitCall, value: Tensor, hidden: SplitTensor, adds_token: bool) -> Tensor:
    """Returns the rows of `value` for this rank's tokens of `hidden`."""
    if type(value) is not type(hidden):
        value = foreign.guard(call, value)
    local: Tensor = to_local(value, hidden.axes, hidden.placement)
    if adds_token:
        return torch.cat([local, local.new_zeros(1, *local.shape[1:])])
    return local
