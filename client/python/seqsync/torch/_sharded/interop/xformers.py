"""Dispatches a call of xformers' attention as one operator, so that it finds its entry.

xformers passes its arguments around in a dataclass, `Inputs`. The entry gets its fields by name.
"""

from __future__ import annotations

import dataclasses
import functools
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn

from seqsync import _patches
from seqsync.torch._internals import compat, dynamo_nodes
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.dispatch import dispatch
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._sharded.kernels import table
from seqsync.torch._sharded.kernels.attention.xformers import CAUSAL_WITH_BIAS, NAME, Bias
from seqsync.torch._sharded.operators import Op, Rule
from seqsync.torch._sharded.tensor import Sharded

_MODULES = "mslk.attention.fmha", "xformers.ops.fmha"  # recent releases import it from mslk
_Attention = Callable[..., object]


def install() -> None:
    """Intercepts xformers if the script has imported it. Plain tensors pass as before."""
    for name in _MODULES:
        if module := sys.modules.get(name):
            _patch(module)


@functools.lru_cache(len(_MODULES))
def _patch(module: ModuleType) -> None:
    _patches.xformers_attention(module, functools.partial(_intercepting, module))


def by_fields(original: _Attention, module_name: str) -> _Attention:
    """Returns a function that takes the fields of `Inputs`, and dispatches them."""
    module = sys.modules[module_name]

    def memory_efficient_attention(
        query: Tensor, bias: Tensor | None, mask: Bias, dropout_p: float, op: object, **fields: Any
    ) -> object:
        inputs = module.Inputs(query, attn_bias=_join_bias(bias, mask), p=dropout_p, **fields)
        with entered(None):
            return original(inputs, op=op)

    def apply(op: Op) -> object:
        return table.apply_entries(memory_efficient_attention, table.ENTRIES[NAME], op)

    return functools.partial(_dispatch_fields, memory_efficient_attention, Rule(apply, "own"))


def _intercepting(module: ModuleType, original: _Attention) -> _Attention:
    by_rule = by_fields(original, module.__name__)

    def plain(op: object, **fields: Any) -> object:
        return original(module.Inputs(**fields), op=op)

    @compat.uncompiled
    def run(inputs: Any, op: object) -> object:
        fields = {field.name: getattr(inputs, field.name) for field in dataclasses.fields(inputs)}
        if Sharded.leader and not running.is_agreed:
            kernel = by_fields, original, module.__name__, plain
            return Sharded.leader.run_kernel(*kernel, (op,), fields)
        return by_rule(op, **fields)

    def intercept(inp: Any, op: object = None) -> object:
        if torch.compiler.is_dynamo_compiling():  # see compiled/special_calls.py
            return original(inp, op=op)
        if Sharded not in (type(inp.query), type(inp.key), type(inp.value)):
            return original(inp, op=op)
        return run(inp, op)

    intercept.__name__ = "memory_efficient_attention"
    vars(intercept)["__wrapped__"] = original
    dynamo_nodes.trace_as_operator(intercept)
    return intercept


def _dispatch_fields(function: _Attention, rule: Rule, op: object, **fields: Any) -> object:
    query = fields.pop("query")
    bias, mask = _separate_bias(fields.pop("attn_bias"))
    dropout = fields.pop("p")
    return dispatch(function, (query, bias, mask, dropout, op), fields, function.__name__, rule)


def _separate_bias(attn_bias: Any) -> tuple[Tensor | None, Bias]:
    """Returns the tensor in a bias, which has to be split like the heads, and the rest."""
    if type(attn_bias) in (Tensor, Sharded, nn.Parameter):
        return attn_bias, Bias()
    mask = Bias(attn_bias)
    if mask.name != CAUSAL_WITH_BIAS:
        return None, mask
    is_subclass = isinstance(mask.value, Tensor)  # as in xformers 0.0.28
    return attn_bias._subtensor if is_subclass else attn_bias._bias, mask


def _join_bias(bias: Tensor | None, mask: Bias) -> object:
    if mask.name == CAUSAL_WITH_BIAS:
        return type(mask.value)(bias)
    return mask.value if bias is None else bias
