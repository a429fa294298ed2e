"""Decides which options of an attention call seqsync may ignore."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Container, Mapping
from typing import Any

from torch import Tensor, nn
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

_COMPUTED = {"scaling", "dropout", "is_causal", "softcap", "s_aux", "alibi_slopes"}
# The mask says the same, or they do not change the output.
_HARMLESS = {"sliding_window", "position_ids", "cache_position", "deterministic"}


def unknown(
    module: nn.Module, implementation: str, options: Mapping[str, Any], received: Container[str]
) -> list[str]:
    """The options that are set and may matter. The module itself was called with `received`.

    One process would pass them to the function of `implementation`. A tensor that the module has
    computed matters even if that function ignores it: a module that sees another implementation
    than "sdpa" or "eager" may pass in it what it would otherwise put into the mask.
    """
    return [
        name
        for name, value in options.items()
        if not (value is None or value is False or name in _COMPUTED or name in _HARMLESS)
        and (
            (isinstance(value, Tensor) and name not in received)
            or _may_read(module, implementation, name)
        )
    ]


def _may_read(module: nn.Module, implementation: str, name: str) -> bool:
    source = sys.modules[inspect.unwrap(type(module).forward).__module__]
    function = ALL_ATTENTION_FUNCTIONS.get(implementation) or getattr(
        source, "eager_attention_forward", None
    )
    code = getattr(inspect.unwrap(function), "__code__", None) if function else None
    if code is None:
        return implementation != "eager"  # then the module computes it itself, without options
    return name in (*code.co_varnames[: code.co_argcount + code.co_kwonlyargcount], *code.co_consts)
