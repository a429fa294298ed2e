"""An intercepted call of an operator, and the tables of rules.

A rule is a function in rules/ that computes an operator on this rank's shard. A scan could have:

    @rule("cumsum cumprod")
    def _scan(op: Op) -> Tensor:
        x = op.args[0]
        if not is_split(x) or op.get(1, "dim") % x.ndim in x.axes:
            return NotImplemented  # the operator then runs on whole tensors
        return from_local(op.call, op.run(x.local), x.axes, x.placement)

It needs no backward pass, because autograd records what it does to `x.local`. All ranks must take
the same branch, so a rule decides by whole shapes and placements, and never by its shard.
A rule that runs in every layer should end in `op.decide`; see decisions.py.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal, NamedTuple, TypeVar

from torch import Tensor

from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.tensor import full_tensor

# Operators take and return values of any type.
Function = Callable[..., Any]
Kwargs = dict[str, Any]
Handler = Callable[["Op"], Any]  # returns the result, or `NotImplemented`
Kind = Literal["pointwise", "view", "copy", "own"]  # see `Rule`
H = TypeVar("H", bound=Handler)

SEQUENCES = tuple, list
_NUMPY_NAMES = {"dim": "axis", "keepdim": "keepdims"}


class Decision(NamedTuple):
    """A rule has found that `run(op, *constants)` gives the result of an operator."""

    run: Function
    constants: tuple[object, ...]


class Op:
    """The call `func(*args, **kwargs)`, in which at least one tensor is a `Sharded`."""

    __slots__ = "name", "func", "args", "kwargs", "call", "writes", "flops", "decision"

    def __init__(self, name: str, func: Any, args: Any, kwargs: Kwargs, call: SplitCall) -> None:
        self.name = name
        self.func = func
        self.args = args
        self.kwargs = kwargs
        self.call = call  # of the model
        self.writes = False  # to its first argument, whose shard a rule may then overwrite
        self.flops: int | None = None  # in one process, if the rule has counted them
        self.decision: Decision | None = None

    def decide(self, run: Function, *constants: object) -> Any:
        """Returns `run(self, *constants)`, which later calls may use in place of the rule.

        Those calls have equal arguments, except for the values of tensors. So the rule must not
        have used such values, or state such as the grad mode, and must return this result as it is.
        `run` may use anything, but must take its tensors from the `Op` that it gets.
        """
        self.decision = Decision(run, constants)
        return run(self, *constants)

    def get(self, position: int, name: str, default: object = None) -> Any:
        """Returns an argument, given by position or by name. PyTorch also accepts NumPy's names."""
        if position < len(self.args):
            return self.args[position]
        if name in self.kwargs:
            return self.kwargs[name]
        return self.kwargs.get(_NUMPY_NAMES.get(name, name), default)

    def run(self, first: Tensor) -> Any:
        """Runs the operator on `first`, with its other arguments whole."""
        rest = map(full_tensor, self.args[1:])
        if not self.kwargs:
            return self.func(first, *rest)
        kwargs = {name: full_tensor(x) for name, x in self.kwargs.items()}
        return self.func(first, *rest, **kwargs)

    def operands(self) -> list[Tensor]:
        """Returns all tensors in the arguments, also those inside lists and slices."""
        return tensors_in((*self.args, *self.kwargs.values()), [])

    def tensors(self) -> list[Tensor]:
        """Returns the arguments that are themselves tensors."""
        return [x for x in (*self.args, *self.kwargs.values()) if isinstance(x, Tensor)]

    def run_on(self, *tensors: Tensor) -> Any:
        """Runs the operator with `tensors` in place of those of `tensors()`."""
        new = iter(tensors)
        args = [next(new) if isinstance(x, Tensor) else x for x in self.args]
        if not self.kwargs:
            return self.func(*args)
        kwargs = {k: next(new) if isinstance(x, Tensor) else x for k, x in self.kwargs.items()}
        return self.func(*args, **kwargs)


class Rule(NamedTuple):
    """How an operator runs on shards. `kind` tells how the strides of a result are found:

    - "pointwise": from those of the operands;
    - "view": on the meta device, which also tells whether it is a view;
    - "copy": on the meta device, if an operand is not contiguous;
    - "own": the rule sets them, or the result is always contiguous.

    If a rule of the first two kinds declines whole operands, equal calls do not ask it again.
    """

    apply: Handler
    kind: Kind


BY_NAME: dict[str, Rule] = {}  # PyTorch's own operators
QUERIES: dict[str, Handler] = {}  # tried first; they move no values unasked
BY_TARGET: dict[object, Rule] = {}  # operators and autograd functions, from `register_rule`


def rule(names: str, kind: Kind = "copy") -> Callable[[H], H]:
    """Registers a function as the rule of the operators in `names`, which spaces separate."""

    def register(apply: H) -> H:
        taken = BY_NAME.keys() & names.split()
        assert not taken, f"these operators have a rule already: {taken}"
        BY_NAME.update(dict.fromkeys(names.split(), Rule(apply, kind)))
        return apply

    return register


def query(names: str) -> Callable[[H], H]:
    """Registers a function that may answer these operators before their operands are prepared."""

    def register(apply: H) -> H:
        QUERIES.update(dict.fromkeys(names.split(), apply))
        return apply

    return register


def is_builtin(func: object) -> bool:
    """Whether `func` is a function or a tensor method of PyTorch, and not a custom operator."""
    module = getattr(func, "__module__", None) or "torch"  # methods have none
    package, _, _ = module.partition(".")
    return package == "torch" and not module.startswith(("torch._ops", "torch.jit"))


def each_item(values: Any, function: Function) -> Any:
    """Maps a list or a tuple to one of the same type. Returns `values` if no item changes."""
    items = list(map(function, values))
    if all(map(operator.is_, items, values)):
        return values
    if hasattr(values, "_fields"):  # a named tuple
        return type(values)(*items)
    return type(values)(items)


def each_tensor(value: object, function: Function) -> Any:
    """Returns `value` with `function` applied to the tensors in it."""
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, SEQUENCES):
        return each_item(value, lambda item: each_tensor(item, function))
    if type(value) is dict:
        return {key: each_tensor(item, function) for key, item in value.items()}
    if type(value) is slice:
        return slice(*(each_tensor(x, function) for x in (value.start, value.stop, value.step)))
    return value


def replace_tensors(value: object, replacements: Mapping[int, Tensor]) -> Any:
    """Returns `value` with other tensors in place of those whose `id` is in `replacements`."""
    return each_tensor(value, lambda x: replacements.get(id(x), x))


def tensors_in(values: Iterable[object], found: list[Tensor]) -> list[Tensor]:
    """Appends the tensors in `values`, at any depth, to `found`, and returns that list."""
    for value in values:
        if value is None or type(value) is int:  # much faster than the next test
            continue
        if isinstance(value, Tensor):
            found.append(value)
        elif isinstance(value, SEQUENCES):
            tensors_in(value, found)
        elif type(value) is dict:
            tensors_in(value.values(), found)
        elif type(value) is slice:
            tensors_in((value.start, value.stop, value.step), found)
    return found
