"""Runs a module that treats each token alone on this rank's rows, out of the rules' sight.

    y = from_local(call, module(x.local), x.axes, x.placement)

So a layer with expert parallelism makes its own collectives, as it does under data parallelism.
Every rank calls it exactly once, with or without tokens, at the same point of the model's code.
Its collectives therefore have the same place among those of seqsync on all ranks.
"""

from __future__ import annotations

import functools
import inspect
import threading
import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from seqsync._graphs import walk
from seqsync._patching import patched
from seqsync.errors import Error, UnsupportedError, warn
from seqsync.torch import pickles
from seqsync.torch._core import streams
from seqsync.torch._core.averaging import experts, owners
from seqsync.torch._internals import compat, fsdp1
from seqsync.torch._models.call import collectives
from seqsync.torch._models.layers import auxiliary_loss
from seqsync.torch._models.wrap import Args, Kwargs, Wrapping, wrap
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import SplitCall, is_bypassed, running
from seqsync.torch._sharded.interop.entry import entered, wrap_whole
from seqsync.torch._sharded.operators import each_item, each_tensor, tensors_in
from seqsync.torch._sharded.rules.labels import start_split
from seqsync.torch._sharded.semantics import foreign
from seqsync.torch._sharded.tensor import (
    Sharded,
    SplitTensor,
    current,
    filled,
    from_local,
    full_tensor,
    is_split,
    redistribute,
    to_local,
)

_ROWS = "..."  # begins the term of a tensor that has a row for each token
_SUM = "+"
_MEAN = "~"
_UNCHANGED = "_"

_checked: weakref.WeakSet[nn.Module] = weakref.WeakSet()
_checked_gradients: weakref.WeakSet[nn.Module] = weakref.WeakSet()
_inside: weakref.WeakSet[nn.Module] = weakref.WeakSet()  # the submodules of those that have run


class _Thread(threading.local):
    exchanges = False  # the running module has made a collective that may move tokens


_thread = _Thread()


class _Pattern(NamedTuple):
    text: str
    arguments: Sequence[str]
    results: Sequence[str]


@functools.lru_cache(64)
def _parse(text: str) -> _Pattern:
    left, _, right = text.replace(" ", "").partition("->")
    pattern = _Pattern(text, left.split(","), right.split(","))

    def has_rows(term: str) -> bool:
        return term.rstrip("*") == _ROWS

    arguments_fit = all(has_rows(term) or not term.strip("*") for term in pattern.arguments)
    results_fit = all(
        has_rows(term) or term in (_SUM, _MEAN, _UNCHANGED) for term in pattern.results
    )
    if pattern.arguments[0] != f"{_ROWS}*" or not arguments_fit or not results_fit:
        raise Error(f"the pattern {text!r} of a module is not of the form '...*, ... -> ...*, +'")
    return pattern


def register(module: nn.Module, pattern: object) -> None:
    """Serves `register_rule`."""
    if not isinstance(pattern, str):
        raise Error(f"the rule of the module {type(module).__name__} must be a pattern")
    _parse(pattern)
    for inner in module.modules():
        if getattr(inner, "drop_tokens", False) is True:  # as in the gate of DeepSpeed's MoE
            raise UnsupportedError(
                f"{type(inner).__name__} drops the tokens above a capacity, which depends on the "
                "other tokens of a rank; pass drop_tokens=False"
            )
    experts.mark(module, pattern)
    wrap(module, on_rows)


def prepare(model: nn.Module) -> None:
    """Wraps the experts that a library has distributed."""
    for layer in experts.layers_of(model):
        wrap(layer, on_rows)


def is_recomputed_inside(module: nn.Module) -> bool:
    """Whether a checkpoint calls a part of a marked module again, which is no call of the model."""
    return module in _inside and compat.in_backward()


@pickles.named("on_rows")
def on_rows(module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    """Wraps `forward`."""
    with patched(running, "in_marked_module", True):
        return (yield from _run(module, args, kwargs))


def _run(module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    call = running.call
    if call is None or Sharded.leader or is_bypassed() or not tensors_in([args, kwargs], []):
        return (yield args, kwargs)
    kwargs = _in_order_of_parameters(module, kwargs)
    tensors = tensors_in([args, kwargs], [])
    pattern = _parse(experts.pattern_of(module) or "")
    name = type(module).__name__
    if len(tensors) > len(pattern.arguments):
        raise Error(f"the pattern {pattern.text!r} of {name} has no term for its last tensor")

    call.operator = name
    hidden = _split_by_tokens(call, tensors[0], pattern)
    rows = None
    if hidden is not None and _has_ordinary_weights(call, module):
        rows = _Rows(call, name, pattern, hidden)
        arguments = rows.of_arguments((args, kwargs))
    else:
        arguments = each_tensor((args, kwargs), lambda x: full_tensor(_guarded(call, x)))
    if module not in _checked:
        _inside.update(inner for inner in module.modules() if inner is not module)
    must_not_exchange = module not in _checked and _may_hide_own_experts(call, module)
    if must_not_exchange:
        collectives.watch(_note_collective)
        _thread.exchanges = False
    inputs = tensors_in([arguments], [])
    before = _Effects.of(inputs)
    with entered(None):
        result = compat.awaited((yield arguments))
    if rows:
        _check_no_effects(name, before, _Effects.of(inputs))
        _check_own_gradients(call, module, inputs, result)
        result = auxiliary_loss.withhold(module, result)
    if must_not_exchange:
        _check_no_exchange(name)
    _checked.add(module)

    if call.in_forward:
        call.flops["split" if rows else "unsplit"] += count_flops(module, tensors[0], tensors[1:])
    if rows is None:
        return each_tensor(result, functools.partial(_whole_result, call))
    _warn_of_tiles(call, module, rows.hidden)
    return rows.of_results(result)


def _in_order_of_parameters(module: nn.Module, kwargs: Kwargs) -> Kwargs:
    """The terms of a pattern follow the parameters, in whatever order a call names them."""
    if len(kwargs) < 2:
        return kwargs
    names = inspect.signature(type(module).forward).parameters
    return {name: kwargs[name] for name in names if name in kwargs} | kwargs


def _split_by_tokens(call: SplitCall, x: Tensor, pattern: _Pattern) -> SplitTensor | None:
    """Returns `x` with whole tokens on each rank, or None if it stays whole."""
    x = wrap_whole(call, x)
    if type(x) is not Sharded:
        return None
    x = start_split(call, current(x), range(x.ndim - 1))
    if not call.is_skipping:
        x = filled(x)
    elif is_split(x) and {_SUM, _MEAN} & set(pattern.results):  # in which padding counts
        x = redistribute(x, call, x.axes, moves.with_padding(call, x.placement))
    return x if is_split(x) and x.ndim - 1 not in x.axes else None


def _has_ordinary_weights(call: SplitCall, module: nn.Module) -> bool:
    """A hook on a weight, or a tensor that `functional_call` puts there, needs a whole gradient."""
    parameters = (p for p in module.parameters() if not fsdp1.is_managed(p))
    return all(isinstance(p, nn.Parameter) and id(p) not in call.hooked for p in parameters)


def _guarded(call: SplitCall, x: Tensor) -> Tensor:
    if type(x) is not Sharded:
        return foreign.guard(call, x)
    x.is_used |= torch.is_grad_enabled()
    return x


def _whole_result(call: SplitCall, y: Tensor) -> Any:
    if y.requires_grad:
        call.group.average_gradient(y)
    return wrap_whole(call, foreign.mark_covered(y)) if y.ndim > 1 else y


class _Rows:
    """One call of a module on this rank's tokens of `hidden`."""

    def __init__(self, call: SplitCall, name: str, pattern: _Pattern, hidden: SplitTensor) -> None:
        self.hidden = hidden
        self._call = call
        self._name = name
        self._pattern = pattern
        self._token_axis = hidden.axes[-1]
        # Many layers cannot take no tokens, and must stay in the autograd graph all the same.
        self._adds_token = hidden.placement.count == 0

    def of_arguments(self, arguments: tuple[Args, Kwargs]) -> Any:
        first, *_ = tensors_in([arguments], [])
        terms = iter(self._pattern.arguments)
        return each_tensor(
            arguments, lambda x: self._of_argument(self.hidden if x is first else x, next(terms))
        )

    def _of_argument(self, x: Tensor, term: str) -> Tensor:
        hidden = self.hidden
        x = _guarded(self._call, x)
        if not term.startswith(_ROWS):
            whole: Tensor = full_tensor(x)
            return whole
        if x.shape[: x.ndim - term.count("*")] != hidden.shape[:-1]:
            raise Error(
                f"the pattern {self._pattern.text!r} of {self._name} does not fit the shapes "
                f"{tuple(hidden.shape)} and {tuple(x.shape)}"
            )
        local: Tensor = to_local(x, hidden.axes, hidden.placement)
        if not self._adds_token:
            return local
        shape = list(local.shape)
        shape[self._token_axis] = 1
        return torch.cat([local, local.new_zeros(shape)], self._token_axis)

    def of_results(self, result: object) -> object:
        terms = iter(self._pattern.results)
        if isinstance(result, tuple | list):
            return each_item(result, lambda y: self._of_result(y, next(terms, None)))
        return self._of_result(result, next(terms))

    def _of_result(self, y: object, term: str | None) -> object:
        if term == _UNCHANGED or y is None or isinstance(y, auxiliary_loss.Withheld):
            return y
        if term is None or not isinstance(y, Tensor):
            raise self._misfit()
        y = compat.awaited(y)
        placement = self.hidden.placement
        if term == _MEAN:
            return moves.add_up(self._call, y * (placement.count / sum(placement.layout.counts)))
        if term == _SUM:
            return moves.add_up(self._call, y * 0 if self._adds_token else y)
        if self._adds_token:
            y = y.narrow(self._token_axis, 0, 0)
        if y.shape[: y.ndim - term.count("*")] != self.hidden.local.shape[:-1]:
            raise self._misfit()
        return from_local(self._call, y, self.hidden.axes, placement)

    def _misfit(self) -> UnsupportedError:
        return UnsupportedError(
            f"the results of {self._name} do not fit its pattern {self._pattern.text!r}; it must "
            "return a tensor, or a tuple with a term for each item. An item that is equal on all "
            "ranks has the term _, and any other must be a tensor"
        )


class _Effects(NamedTuple):
    """What a module may change besides its own state."""

    random_states: list[int]
    versions: list[int | None]  # of its arguments

    @staticmethod
    @compat.unrecorded
    def of(inputs: Sequence[Tensor]) -> _Effects:
        states = streams.torch_digests(inputs[0].device)
        return _Effects(states, list(map(compat.version, inputs)))


def _check_no_effects(name: str, before: _Effects, after: _Effects) -> None:
    """Each rank would have another effect, on values that must be equal on all ranks."""
    if before.random_states != after.random_states:
        raise UnsupportedError(
            f"{name} runs on each rank's own tokens and draws random numbers, so the ranks' "
            "streams would differ from then on; turn off its dropout and its random routing"
        )
    if before.versions != after.versions:
        raise UnsupportedError(
            f"{name} runs on each rank's own tokens and writes to an argument, of which the other "
            "ranks' tokens would stay unchanged; have it clone the argument first"
        )


def _check_own_gradients(
    call: SplitCall, module: nn.Module, inputs: Sequence[Tensor], result: object
) -> None:
    """Raises in the first training call if a gradient leaves the model, where none is averaged."""
    pending = [y.grad_fn for y in tensors_in([result], []) if y.grad_fn is not None]
    if not pending or module in _checked_gradients:
        return
    model = call.context.module
    known = {id(x) for x in (*inputs, *model.parameters())}
    known.update(key for entry in compat.fsdp_parameters(module) for key in entry.ids)
    earlier = {x.grad_fn for x in inputs}
    for node in walk(pending, lambda node: node not in earlier):
        leaf = getattr(node, "variable", None)
        if leaf is not None and id(leaf) not in known and not fsdp1.is_managed(leaf):
            raise UnsupportedError(
                f"{type(module).__name__} runs on each rank's own tokens and uses a tensor from "
                "outside the model, which would get only the gradient of those; pass it as an "
                "argument, or make it a parameter of the model"
            )
    _checked_gradients.add(module)


def _note_collective(arguments: tuple[Any, ...]) -> None:
    """Notes a collective that may move tokens: one with other ranks that is no plain reduction."""
    boxed = [i for i, x in enumerate(arguments) if isinstance(x, torch.ScriptObject)]
    is_reduction = boxed[:2] == [1, 2]  # its tensors, its group and its operator
    if running.in_marked_module and boxed and not is_reduction:
        _thread.exchanges |= torch.distributed.ProcessGroup.unbox(arguments[boxed[0]]).size() > 1


def _may_hide_own_experts(call: SplitCall, module: nn.Module) -> bool:
    """Whether `parallelize` has made all its weights equal, without a word from the script.

    Under SEQSYNC_SPLIT, the script's own wrapper decides that, as in the plain run.
    """
    weights = list(module.parameters())
    if call.options.is_of_variable or not weights or owners.has_sharded_weights(module):
        return False
    return not any(hasattr(p, "device_mesh") or hasattr(p, "allreduce") for p in weights)


def _check_no_exchange(name: str) -> None:
    """The values cannot tell own experts from shared ones, since they may begin equal."""
    if _thread.exchanges:
        raise UnsupportedError(
            f"{name} exchanges tokens, but all its weights are those of rank 0 and their "
            "gradients are averaged; before parallelize, set allreduce=False on the parameters of "
            "each rank's own experts, or allreduce=True on them if all ranks share the experts"
        )


def _warn_of_tiles(call: SplitCall, module: nn.Module, hidden: SplitTensor) -> None:
    """Tiles would repeat the module's collectives, as often as each rank has tiles."""
    tile_tokens = call.runtime.tile_tokens
    if tile_tokens and max(hidden.placement.layout.counts) > tile_tokens:
        text = f"{type(module).__name__} runs without tiles, since it may exchange its tokens"
        warn(text, key="rows without tiles", scope=type(module))


def count_flops(module: nn.Module, hidden: Tensor, routing: Sequence[Tensor]) -> int:
    """Returns the work of the module's matrix products, which no rule has seen and counted.

    `routing` begins with the indices of each token's experts, if the module gets them.
    """
    rows = hidden.shape[:-1].numel()
    shapes = [owners.full_shape(p) for p in module.parameters()]
    if not routing or routing[0].is_floating_point() or routing[0].ndim != hidden.ndim:
        return 2 * rows * sum(shape.numel() for shape in shapes if len(shape) > 1)
    weights_of_expert = sum(shape[1:].numel() for shape in shapes if len(shape) > 2)
    return 2 * rows * routing[0].shape[-1] * weights_of_expert
