"""Turns dropout off, for the runs that follow a split run with other masks.

Both runs get the same change. If it misses a dropout, the split run reports other masks again, and
the verdict stays undecided.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import nn

from seqsync import _patches

_RATE_POSITION = 4  # among the arguments of `scaled_dot_product_attention`


def turn_off() -> None:
    _patches.dropout.wrap(_attend, _set_attribute)


def _attend(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if len(args) > _RATE_POSITION:
        return original(*args[:_RATE_POSITION], 0.0, *args[_RATE_POSITION + 1 :], **kwargs)
    return original(*args, **{**kwargs, "dropout_p": 0.0})


def _set_attribute(original: Callable[..., None], module: nn.Module, name: str, value: Any) -> None:
    """Covers `nn.Dropout`, and the rates that models pass on, such as `attention_dropout`."""
    is_rate = "dropout" in name or (name == "p" and isinstance(module, nn.Dropout))
    if is_rate and type(value) is float and value < 1:
        value = 0.0
    original(module, name, value)
