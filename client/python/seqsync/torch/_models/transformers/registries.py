"""Puts the functions of scope.py in the place of transformers' attention and mask functions.

In a graph of torch.compile, an attention function is one node, which runs as without a compiler.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Iterable
from types import FunctionType, ModuleType
from typing import Any

import torch
from torch import Tensor, nn
from transformers.masking_utils import ALL_MASK_ATTENTION_FUNCTIONS
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from seqsync import _patches
from seqsync.torch._internals import compat
from seqsync.torch._models.transformers import attention_functions, handles
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.interop import traced
from seqsync.torch._sharded.operators import Function

_NODE_ARGUMENTS = Tensor, int, float, str, type(None)


def replace(
    stack: contextlib.ExitStack,
    python_modules: Iterable[ModuleType | None],
    attend: Function,
    build_mask: Function,
    kind_of: Callable[[Function], str | None] = attention_functions.kind_of,
) -> None:
    """Replaces the known functions until `stack` closes.

    `attend` and `build_mask` get the kind of attention and the original function first.
    """
    kinds = {"eager": "eager"}
    for name, function in list(ALL_ATTENTION_FUNCTIONS.items()):
        if kind := kind_of(function):
            kinds[name] = kind
            new = functools.partial(_attend_or_trace, attend, kind, name, function)
            stack.enter_context(_patches.registry_entry(ALL_ATTENTION_FUNCTIONS, name, new))
    for name in kinds.keys() & ALL_MASK_ATTENTION_FUNCTIONS.keys():
        new = functools.partial(build_mask, kinds[name], ALL_MASK_ATTENTION_FUNCTIONS[name])
        stack.enter_context(_patches.registry_entry(ALL_MASK_ATTENTION_FUNCTIONS, name, new))
    for python_module in filter(None, python_modules):
        function = vars(python_module).get("eager_attention_forward")
        if function and _is_known_eager(function):
            name = python_module.__name__
            new = functools.partial(_attend_or_trace, attend, "eager", name, function)
            stack.enter_context(_patches.eager_attention.replaced(new, of=python_module))


def is_replaced(kind: str, namespace: dict[str, Any]) -> bool:
    """Returns whether model code with these global variables gets our function of that `kind`."""
    registry = namespace.get("ALL_ATTENTION_FUNCTIONS", {})
    function = registry.get(kind, namespace.get("eager_attention_forward"))
    return getattr(function, "func", None) is _attend_or_trace and function.args[1] == kind


def _is_known_eager(function: Function) -> bool:
    """An unknown function is never planned, and its results may have any shapes."""
    source = attention_functions._unwrapped(function)
    return (
        isinstance(source, FunctionType)
        and attention_functions._recognize("eager", source) is not None
    )


@compat.never_begins_graph
def _attend_or_trace(
    attend: Function,
    kind: str,
    name: str,
    original: Function,
    /,
    module: nn.Module,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Stands for `original`. `name` is its key in the registry, or else its Python module."""
    if torch.compiler.is_dynamo_compiling() and traced.is_enabled:
        mask = args[3] if len(args) > 3 else kwargs.get("attention_mask")
        if running.call is None or not (mask is None or isinstance(mask, Tensor)):  # a BlockMask
            return original(module, *args, **kwargs)
        handle = handles.of(module)
        if handle is not None and len(args) >= 3 and _fits_node((*args, *kwargs.values())):
            return _attention(kind, name, handle, *args, **kwargs)
    return attend(kind, original, module, *args, **kwargs)


def _fits_node(value: object) -> bool:
    if isinstance(value, tuple | list):
        return all(_fits_node(item) for item in value)
    return isinstance(value, _NODE_ARGUMENTS)


def _example_result(
    kind: str, name: str, handle: Tensor, /, *args: Any, **kwargs: Any
) -> attention_functions.Result:
    """Returns results of the right shapes. The products give them the dtype of autocast."""
    query, key, value = args[:3]
    weights = query @ key[:, :1].mT.to(query.dtype)
    output = weights.to(value.dtype) @ value[:, :1]
    return output.transpose(1, 2).contiguous(), weights if kind == "eager" else None


@traced.node(example=_example_result, reason="needs the keys of other ranks")
def _attention(kind: str, name: str, handle: Tensor, /, *args: Any, **kwargs: Any) -> Any:
    if kind == "eager":
        function = sys.modules[name].eager_attention_forward
    else:
        function = ALL_ATTENTION_FUNCTIONS[name]
    return function(handles.module_of(handle), *args, **kwargs)
