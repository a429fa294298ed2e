"""Orders the kernels of other libraries, and the functions for which users have registered rules.

A helper imports the kernel, gives it the same rule, and calls it on its sharded tensors. A kernel
from the script's own files runs in the script alone, unless its rule is a function of operators.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from seqsync.torch._sharded.call import is_bypassed
from seqsync.torch._sharded.interop import custom
from seqsync.torch._sharded.operators import Kwargs, tensors_in
from seqsync.torch._single import alone, patches, settings
from seqsync.torch._single.orders import order, publish
from seqsync.torch._single.process import UnsendableError

# It gets a kernel and its rule, and returns the function that runs the kernel by that rule.
WithRule = Callable[[Any, Any], Callable[..., Any]]

NO_RULE = (
    "it has no rule; seqsync.torch.register_rule takes an equal function of PyTorch's operators"
)


def run(
    with_rule: WithRule,
    kernel: Any,
    rule: object,
    plain: Callable[..., Any],
    args: Any,
    kwargs: Kwargs,
) -> Any:
    """Returns `with_rule(kernel, rule)(*args, **kwargs)`. `plain` runs it on plain tensors."""
    name = str(getattr(kernel, "__name__", "a kernel"))
    if is_bypassed():
        return alone.run(name, plain, args, kwargs, is_opaque=True)
    if callable(rule):
        return rule(*args, **kwargs)
    if unknown := patches.unknown_surroundings():
        return alone.run(name, plain, args, kwargs, f"helpers lack {unknown}", is_opaque=True)
    try:
        return order(_kernel, with_rule, kernel, rule, args, kwargs, settings.random_states())
    except UnsendableError as error:
        cause = str(error)
    return alone.run(name, plain, args, kwargs, cause, is_opaque=True)


def _kernel(
    with_rule: WithRule, kernel: Any, rule: Any, args: Any, kwargs: Kwargs, states: list[bytes]
) -> Any:
    function = (
        with_rule(kernel, rule) if with_rule is as_registered else _made(with_rule, kernel, rule)
    )
    with settings.drawing_from(states):
        return publish(function(*args, **kwargs), tensors_in((args, kwargs), []))


@functools.lru_cache(256)
def _made(with_rule: WithRule, kernel: Any, rule: object) -> Callable[..., Any]:
    return with_rule(kernel, rule)


def as_registered(kernel: Any, pattern: str | None) -> Callable[..., Any]:
    """Is the `WithRule` of an autograd function or an operator, whose rule is in a table."""
    if pattern is not None and custom.given.get(kernel) != pattern:
        custom.register(kernel, pattern)
    is_class = isinstance(kernel, type)
    function: Callable[..., Any] = kernel.apply if is_class else kernel
    return function
