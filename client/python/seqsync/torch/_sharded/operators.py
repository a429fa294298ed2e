"""An intercepted call of an operator, and the table of rules."""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor

from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.tensor import full_tensor


class Op:
    """A rule gets this, and returns the result or `NotImplemented` for a run on whole tensors."""

    __slots__ = "name", "func", "args", "kwargs", "call", "writes", "flops"

    def __init__(
        self, name: str, func: Any, args: Any, kwargs: dict[str, Any], call: SplitCall
    ) -> None:
        self.name, self.func, self.args, self.kwargs, self.call = name, func, args, kwargs, call
        self.writes = False  # to its first argument, whose parts a rule may then overwrite
        self.flops: int | None = None  # in one process, if the rule has counted them

    def get(self, position: int, name: str, default: Any = None) -> Any:
        """An argument. PyTorch also accepts NumPy's names."""
        if position < len(self.args):
            return self.args[position]
        return self.kwargs.get(name, self.kwargs.get(_NUMPY.get(name, name), default))

    def run(self, first: Tensor) -> Any:
        """The operator on `first`, with its other arguments whole."""
        rest, kwargs = (
            map(full_tensor, self.args[1:]),
            {k: full_tensor(x) for k, x in self.kwargs.items()},
        )
        return self.func(first, *rest, **kwargs)

    def tensors(self) -> list[Tensor]:
        """The arguments that are tensors."""
        return [x for x in (*self.args, *self.kwargs.values()) if isinstance(x, Tensor)]

    def run_on(self, *tensors: Tensor) -> Any:
        """The operator with `tensors` in place of those of `tensors()`."""
        new = iter(tensors)
        args = [next(new) if isinstance(x, Tensor) else x for x in self.args]
        kwargs = {k: next(new) if isinstance(x, Tensor) else x for k, x in self.kwargs.items()}
        return self.func(*args, **kwargs)


class Rule(NamedTuple):
    """`kind` tells how the strides of a result are found:

    - "pointwise": from those of the operands;
    - "view": on the meta device, which also tells whether it is a view;
    - "copy": on the meta device, if an operand is not contiguous;
    - "own": the rule sets them, or the result is always contiguous.
    """

    apply: Callable[[Op], Any]
    kind: str


_NUMPY = {"dim": "axis", "keepdim": "keepdims"}
BY_NAME: dict[str, Rule] = {}  # PyTorch's own operators
QUERIES: dict[str, Callable[[Op], Any]] = {}  # tried first; they move no values unasked
BY_TARGET: dict[Any, Rule] = {}  # others, or the qualified names of autograd functions


def rule(names: str, kind: str = "copy") -> Callable[[Any], Any]:
    def register(apply: Callable[[Op], Any]) -> Callable[[Op], Any]:
        BY_NAME.update(dict.fromkeys(names.split(), Rule(apply, kind)))
        return apply

    return register


def query(names: str) -> Callable[[Any], Any]:
    def register(apply: Callable[[Op], Any]) -> Callable[[Op], Any]:
        QUERIES.update(dict.fromkeys(names.split(), apply))
        return apply

    return register


def each_item(values: Any, function: Callable[[Any], Any]) -> Any:
    items = list(map(function, values))
    if all(map(operator.is_, items, values)):
        return values
    return type(values)(*items) if hasattr(values, "_fields") else type(values)(items)


def each_tensor(value: Any, function: Callable[[Any], Any]) -> Any:
    """`value` with `function` applied to the tensors in it."""
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, tuple | list):
        return each_item(value, lambda item: each_tensor(item, function))
    if type(value) is dict:
        return {key: each_tensor(item, function) for key, item in value.items()}
    if type(value) is slice:
        return slice(*(each_tensor(x, function) for x in (value.start, value.stop, value.step)))
    return value


def tensors_in(values: Any, found: list[Tensor]) -> list[Tensor]:
    for value in values:
        if value is None or type(value) is int:  # much faster than the next test
            continue
        if isinstance(value, Tensor):
            found.append(value)
        elif isinstance(value, tuple | list):
            tensors_in(value, found)
        elif type(value) is dict:
            tensors_in(value.values(), found)
        elif type(value) is slice:
            tensors_in((value.start, value.stop, value.step), found)
    return found
