"""Rules for operators outside PyTorch, and the public functions on sharded tensors.

seqsync cannot see inside a fused kernel, so it gathers the operands unless a pattern says which
axes the kernel keeps apart:

    register_rule(FusedNorm, "...*, * -> ...*")  # it mixes only the last axis

The terms of such a pattern become the labels of rules/labels.py. A pattern that names the
arguments runs as the built-in entries in kernels/ do.
"""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Callable
from typing import Any, TypeVar, cast

import torch
from torch import Tensor

from seqsync import _patches
from seqsync.errors import Error
from seqsync.torch._internals import compat, dynamo_nodes
from seqsync.torch._sharded.call import agreed, running
from seqsync.torch._sharded.dispatch import dispatch
from seqsync.torch._sharded.interop import functions
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._sharded.kernels import table
from seqsync.torch._sharded.kernels.gradients import with_dense_gradients
from seqsync.torch._sharded.kernels.pattern import TERM, decline, parse
from seqsync.torch._sharded.kernels.run import OPERAND_OF, estimate_flops
from seqsync.torch._sharded.offloading import known, stored
from seqsync.torch._sharded.operators import BY_TARGET, Op, Rule
from seqsync.torch._sharded.placement import REPLICATED
from seqsync.torch._sharded.rules.gradients import source_of
from seqsync.torch._sharded.rules.labels import (
    Labels,
    choose,
    parse_terms,
    run_with_choice,
    start_split,
)
from seqsync.torch._sharded.tensor import Sharded, Uncomputed, filled, full_tensor, is_split

T = TypeVar("T", bound=Callable[..., Any])

_PATTERN = re.compile(rf"{TERM}(,{TERM})*->{TERM}(,{TERM})*")


given: dict[Any, str | Callable[..., Any]] = {}  # the rules of `BY_TARGET`, as the script has them


def local_part(x: Tensor) -> Tensor:
    """Returns this rank's shard of a tensor from a parallelized model, without communication.

    Args:
        x: A tensor that a hook has seen or the model has returned.

    Returns:
        A plain tensor with this rank's tokens, or `x` if every rank has all of it. If samples and
        tokens are split together, the axis of the samples has size 1. Do not change it in place.
        A loss that each rank computes from its part counts as the mean over the ranks.

    Example:
        model, rows = seqsync.torch.parallelize(model), []
        model.model.layers[0].mlp.register_forward_hook(
            lambda module, args, output: rows.append(seqsync.torch.local_part(output).shape)
        )
        model(**next(iter(loader)))
    """
    if Sharded.leader:  # The script is one process, which has all tokens.
        return whole(x)
    x = stored.unwrap(x)
    if type(x) is not Sharded:
        return x
    source = source_of(x)
    x.call.has_read_shards |= is_split(source)
    if source.head:  # the logits stay deferred, because those of the other ranks may stay so
        source.misses_gradient |= torch.is_grad_enabled()
        return source.head.compute()
    return source.local


def whole(x: Tensor) -> Tensor:
    """Gathers a sharded tensor, so that one rank alone or any library can read it. Collective.

    Args:
        x: A tensor that a hook has seen or the model has returned.

    Returns:
        A plain tensor with the values and the gradient of `x`. A plain `x` is returned as it is.

    Example:
        model = seqsync.torch.parallelize(model)
        logits = seqsync.torch.whole(model(**next(iter(loader))).logits)
        if seqsync.torch.rank() == 0:
            print(logits.argmax(-1))
    """
    if isinstance(x, Uncomputed):
        return x.computed()
    if type(x) is stored.Stored:
        return x.view_as(x)  # which gathers it
    if type(x) is not Sharded:
        return x
    x.call.operator = "whole"
    x.is_used = True
    if is_split(x) and x.call.ranks_may_differ:
        if not x.call.reads.agree(x.shared_id, [x]):  # which has gathered it then
            return cast(Tensor, full_tensor(x))
        with agreed():
            return whole(x)
    if is_split(x) and not x.call.is_skipping:
        x = cast(Sharded, filled(x))
    result: Tensor = full_tensor(x)
    if x.cached_layouts:  # the script may change the result, so it must not stay cached
        x.cached_layouts.pop(REPLICATED, None)
    return result


def register(function: T, rule: str | Callable[..., Any]) -> T:
    """Serves `register_rule` without `in_place`."""
    if rule == "checkpoint":
        _register_checkpoint(function)
        return function
    if not isinstance(rule, str):
        apply = _by_function(rule)
    elif ":" in rule:
        apply = _by_names(function, rule)
    else:
        apply = _by_pattern(function, rule)
    own = Rule(apply, "own")
    functions.install()
    if isinstance(function, type):
        if not issubclass(function, torch.autograd.Function):
            raise Error(f"{function.__name__} is no torch.autograd.Function; pass a function")
        BY_TARGET[function] = own
        given[function] = rule
        _patches.apply_aliases(BY_TARGET.get)
        return cast(T, function)
    if type(function).__module__.startswith("torch."):
        BY_TARGET.update(dict.fromkeys(compat.overloads_of(function), own))
        given.update(dict.fromkeys(compat.overloads_of(function), rule))
        return function
    return cast(T, _dispatching(function, own, rule))


def _register_checkpoint(function: object) -> None:
    if not (isinstance(function, type) and issubclass(function, torch.autograd.Function)):
        raise Error(f'the rule "checkpoint" is for a torch.autograd.Function, not for {function}')
    functions.install()
    BY_TARGET.pop(function, None)
    given.pop(function, None)
    known.registered.add(function)
    _patches.apply_aliases(known.is_checkpoint)


def _dispatching(
    function: Callable[..., object], rule: Rule, given_rule: object
) -> Callable[..., object]:
    """Wraps a Python function, so that it is dispatched as one operator with `rule`."""

    def plain(*args: object, **kwargs: object) -> object:
        with entered(None):
            return function(*args, **kwargs)

    @compat.uncompiled
    def by_rule(args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        if Sharded.leader and not running.is_agreed:
            return Sharded.leader.run_kernel(register, function, given_rule, function, args, kwargs)
        return dispatch(plain, args, kwargs, getattr(function, "__name__", "function"), rule)

    @functools.wraps(function)
    def wrapper(*args: object, **kwargs: object) -> object:
        if torch.compiler.is_dynamo_compiling() or not functions.has_sharded((args, kwargs)):
            return function(*args, **kwargs)
        return by_rule(args, kwargs)

    dynamo_nodes.trace_as_operator(wrapper)  # see compiled/special_calls.py
    return wrapper


def _by_function(function: Callable[..., object]) -> Callable[[Op], object]:
    """Returns a rule that calls `function` on the sharded tensors, in place of the operator."""

    def apply(op: Op) -> object:
        if not op.args and not _accepts(function, op.kwargs):
            return decline(op, "its replacement has other names for the arguments")
        return function(*op.args, **op.kwargs)

    return apply


def _accepts(function: Callable[..., object], keywords: dict[str, Any]) -> bool:
    try:
        inspect.signature(function).bind(**keywords)
    except (TypeError, ValueError):
        return False
    return True


def _by_names(function: Callable[..., object], pattern: str) -> Callable[[Op], object]:
    """Returns the rule of a pattern that names the arguments of `function`."""
    entry = table.Entry(parse(pattern))
    try:
        table.signature_of(function)
    except ValueError:
        raise Error(
            f"the arguments of {function} have no names; use a pattern such as '...*, * -> ...*'"
        ) from None
    return functools.partial(table.apply_entries, function, [entry])


def _by_pattern(function: object, pattern: str) -> Callable[[Op], object]:
    """Returns a rule that runs the operator on shards along an axis that `pattern` names."""
    text = pattern.replace(" ", "")
    if not _PATTERN.fullmatch(text):
        raise Error(f"the pattern {pattern!r} is not of the form '...*, * -> ...*'")
    inputs, results = text.split("->")
    return functools.partial(_run_pattern, function, pattern, inputs.split(","), results.split(","))


def _has_keywords_in_order(function: object, op: Op) -> bool:
    """Whether the tensors of a call by keywords have the order of the parameters."""
    try:
        names = list(table.signature_of(function).defaults)
    except (TypeError, ValueError):
        return False
    given = [name for name, x in op.kwargs.items() if isinstance(x, Tensor)]
    return given == [name for name in names if name in given]


def _run_pattern(
    function: object, pattern: str, input_terms: list[str], result_terms: list[str], op: Op
) -> object:
    tensors = op.tensors()
    labels, result_labels = parse_terms(input_terms, tensors, result_terms)
    fits = list(map(len, labels)) == [x.ndim for x in tensors]
    if not op.args and not (fits and _has_keywords_in_order(function, op)):
        return decline(op, "its keyword arguments do not follow its parameters and its pattern")
    if not fits:
        shapes = ", ".join(str(tuple(x.shape)) for x in tensors)
        raise Error(f"the pattern {pattern!r} of {op.name} does not fit the shapes {shapes}")
    labels = [_splittable(operand, result_labels) for operand in labels]
    if not any(map(is_split, tensors)):
        axes = [axis for axis, label in enumerate(labels[0]) if label]
        tensors[0] = start_split(op.call, tensors[0], axes)
    choice = choose(op.call, tensors, labels, result_labels[0], heavy=False)
    if choice is None:
        return NotImplemented
    op.flops = estimate_flops(tensors)
    op.call.operator = OPERAND_OF + op.name

    def run(*shards: Tensor) -> object:
        return with_dense_gradients(op.run_on(*shards))

    return run_with_choice(op.call, run, tensors, labels, result_labels, choice)


def _splittable(labels: Labels, results: list[Labels]) -> Labels:
    """Keeps the labels that all results have. Nothing says how to reduce over another axis."""
    return [label if all(label in result for result in results) else None for label in labels]
