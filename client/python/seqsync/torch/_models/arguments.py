"""Names the arguments of a call, so that it does not matter which were passed by position."""

from __future__ import annotations

import inspect
from typing import Any

from seqsync.torch._models.wrap import Args, Arguments, Kwargs, Method

Inputs = dict[str, Any]  # the arguments of a call, by name


def by_name(function: Method, args: Args, kwargs: Kwargs) -> Inputs:
    """Returns a call's arguments, the positional ones first. Those without a name get one."""
    if not args:
        return dict(kwargs)
    parameters = inspect.signature(function).parameters.values()
    names = [p.name for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    names += [f"argument {i}" for i in range(len(names), len(args))]
    return dict(**dict(zip(names, args, strict=False)), **kwargs)


def as_arguments(inputs: Inputs, positional: int) -> Arguments:
    """Undoes `by_name` for a call with so many `positional` arguments."""
    items = list(inputs.items())
    args = tuple(value for _, value in items[:positional])
    kwargs = dict(items[positional:])
    return args, kwargs
