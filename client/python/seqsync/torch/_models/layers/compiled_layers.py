"""A model that the script compiles as a whole is compiled layer by layer in a split call.

The code around the layers describes masks, plans the step and defers the logits. A graph could hold
none of that. So the compiler is switched off in the modules above the outermost stacks, and on
again in their layers, which share one graph. A model without a stack is compiled as it is.

Tiles need the stretches of a graph. So with `tile_tokens`, every call begins as if the script had
compiled the model with the backend "eager".

Dynamo runs a function that it cannot trace uncompiled, and says nothing. `watch` warns of that.
"""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.errors import has_warned, warn
from seqsync.torch._internals import dynamo, private_names
from seqsync.torch._models.explain.report import how_to_explain
from seqsync.torch._models.layers.module_tree import is_stack
from seqsync.torch._sharded.call import SplitCall, is_bypassed
from seqsync.torch._sharded.interop import traced
from seqsync.torch._sharded.operators import tensors_in
from seqsync.torch._sharded.tensor import is_split

_WIDTHS_MAX = 2  # of the hidden states; a wider tensor between two stretches draws a warning


class _Layers:
    """The layers of a model in one call. Modules are given by `id`, since they refer to calls."""

    def __init__(self, model: nn.Module) -> None:
        self.below: dict[int, list[int]] = {}  # for each module that is not in a layer
        self.compilers: dict[int, object] = {}  # kept for the recomputation of checkpoints
        self.disabled: set[int] = set()  # by `torch.compiler.disable` on a module above them
        self.is_watching = False  # a compiled module is running
        self._find(model, in_stack=False)

    def _find(self, module: nn.Module, in_stack: bool) -> list[int]:
        if in_stack and "_seqsync_wrappers" in vars(module):
            return [id(module)]
        in_stack = in_stack or is_stack(module)
        layers = [layer for child in module.children() for layer in self._find(child, in_stack)]
        self.below[id(module)] = layers
        if layers and dynamo.is_disabled(module.forward):
            self.disabled.update(layers)
        return layers


_by_call: weakref.WeakKeyDictionary[SplitCall, _Layers] = weakref.WeakKeyDictionary()
_WARNING = "uncompiled or untiled"


def compiler_inside(call: SplitCall, module: nn.Module, compiler: object) -> object:
    """Returns the compiler for the code of `module`, given that of its caller. None is off."""
    layers = _by_call.get(call)
    if not compiler and layers is None and call.runtime.tile_tokens:
        return _begin_for_tiles(call, module)
    if not compiler:
        return layers.compilers.get(id(module), compiler) if layers else compiler
    if not traced.is_enabled:
        private_names.COMPILE.check()  # warns of the graph breaks
        return compiler
    if layers is None:
        layers = _by_call[call] = _Layers(call.context.module)
    if below := layers.below.get(id(module)):
        layers.compilers.update(dict.fromkeys(set(below) - layers.disabled, compiler))
        return None
    return compiler


def _begin_for_tiles(call: SplitCall, outermost: nn.Module) -> object:
    compiler = dynamo.capture_only() if traced.is_enabled else None
    layers = _by_call[call] = _Layers(call.context.module)
    if compiler is None:
        cause = "TORCHDYNAMO_DISABLE is set" if traced.is_enabled else "PyTorch is older than 2.12"
        _warn_once(outermost, f"{type(outermost).__name__} runs without tiles: {cause}")
    elif layers.disabled:
        text = "has layers that run without tiles, since they are under torch.compiler.disable"
        _warn_once(outermost, f"{type(outermost).__name__} {text}")
    below = layers.below.get(id(outermost)) or [id(outermost)]
    layers.compilers.update(dict.fromkeys(set(below) - layers.disabled, compiler))
    return layers.compilers.get(id(outermost))


def _warn_once(module: nn.Module, text: str) -> None:
    """One of this file's warnings is enough for a class."""
    warn(text, key=_WARNING, scope=type(module))


def prepare_for_tiles(model: nn.Module) -> None:
    """Has ZeRO-3 gather each layer as a whole. Its hooks inside would end every stretch."""
    layers = set(_Layers(model).below[id(model)])
    for module in model.modules():
        if id(module) in layers and not _is_under_zero_3(module):
            vars(module)["_z3_leaf"] = True


def _is_under_zero_3(layer: nn.Module) -> bool:
    """Whether DeepSpeed has put its hooks on the modules inside `layer`."""
    return any("ds_id" in vars(child) for child in layer.children())


def checkpoints_itself(layer: nn.Module) -> bool:
    """Whether transformers' wrapper of `forward` is about to call the layer's checkpoint."""
    if not (vars(layer).get("gradient_checkpointing") and layer.training):
        return False
    code = getattr(type(layer).forward, "__code__", None)
    is_wrapper = code is not None and code.co_name == "forward_with_checkpointing"
    return is_wrapper and torch.is_grad_enabled() and "_gradient_checkpointing_func" in vars(layer)


def watch(
    call: SplitCall,
    module: nn.Module,
    forward: Callable[..., object],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> object:
    """Calls the `forward` of a compiled module, and warns once if it has run uncompiled."""
    layers = _by_call.get(call)
    if layers is None or layers.is_watching or not call.in_forward:
        return forward(*args, **kwargs)
    stretches = call.stretches_run
    flops = sum(call.flops.values())
    tiled_runs = call.tiled.total()
    call.largest_untiled = 0, ""
    layers.is_watching = True
    try:
        result = forward(*args, **kwargs)
    finally:
        layers.is_watching = False
    # Without FLOPs, no rule has seen its work, which may have gone straight to the backend.
    is_uncompiled = call.stretches_run == stretches and sum(call.flops.values()) > flops
    has_tiles = call.tiled.total() > tiled_runs
    if is_uncompiled or dynamo.failures:
        _warn_if_uncompiled(call, module, is_uncompiled, has_tiles)
    if call.runtime.tile_tokens and not has_warned(_WARNING, type(module)):
        hidden = tensors_in([args, kwargs, result], [])
        _warn_if_partly_tiled(call, module, hidden, has_tiles)
    return result


def _warn_if_uncompiled(
    call: SplitCall, module: nn.Module, has_no_stretch: bool, has_tiles: bool
) -> None:
    cls = type(module)
    code = getattr(inspect.unwrap(cls.forward), "__code__", None)
    failure = dynamo.failures.get(code) if code else None
    if not (failure or has_no_stretch) or has_warned(_WARNING, cls):
        return
    if is_bypassed() or call.ranks_may_differ:
        return
    name = f"{cls.__name__}.forward"
    extent = "" if has_no_stretch and not has_tiles else ", apart from what it calls"
    if call.runtime.tile_tokens:
        effect = f"runs without tiles{extent}, which is right but needs more memory"
    elif dynamo.is_disabled(module.forward):
        return
    else:
        effect = (
            f"is under torch.compile, but runs uncompiled{extent}, which is right but costs the "
            "host more time"
        )
    cause = f"Dynamo has given up on it: {failure}" if failure else _likely_cause(call, name)
    _warn_once(
        module,
        f"{name} {effect}; {cause}; fullgraph=True or TORCH_LOGS=graph_breaks,recompiles shows "
        "where Dynamo stops",
    )


def _warn_if_partly_tiled(
    call: SplitCall, layer: nn.Module, hidden: list[Tensor], has_tiles: bool
) -> None:
    """Warns if a long layer has no tiles, or holds all tokens of a tensor as wide as an MLP's."""
    size, cause = call.largest_untiled
    if not size:  # no rank has more tokens than a tile
        return
    hidden_size = max((x.shape.numel() for x in hidden if is_split(x)), default=size)
    is_whole_model = layer is call.context.module  # whose inputs are no hidden states
    if not has_tiles:
        effect = "runs without tiles, which is right but needs more memory"
    elif size > _WIDTHS_MAX * hidden_size and not is_whole_model:
        effect = (
            "runs only partly in tiles, which is right but needs more memory: it holds a tensor "
            f"{size / hidden_size:.1f} times as large as its hidden states"
        )
    else:
        return
    is_of_variable = call.options.is_of_variable
    if _is_under_zero_3(layer):
        cause = "ZeRO-3's hooks"
        if not is_of_variable:
            cause += "; call parallelize before deepspeed.initialize"
    advice = how_to_explain(is_of_variable)
    _warn_once(layer, f"{type(layer).__name__} {effect}, because of {cause}; {advice}")


def _likely_cause(call: SplitCall, name: str) -> str:
    """Says why no stretch has run, although Dynamo has not given up on the function `name`."""
    reasons = [between for _, stretches, between in call.graphs if between and not stretches]
    if reasons:
        return f"no operator of its graph can be compiled, such as {reasons[0][0]}"
    for code, failure in reversed(list(dynamo.failures.items())):
        return f"Dynamo has last given up on {code.co_name}: {failure}"
    return (
        f"Dynamo has skipped {name}, as it does under torch.compiler.disable or a TorchDispatchMode"
    )
