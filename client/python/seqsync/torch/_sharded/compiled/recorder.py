"""Records the operators that rules apply to fake shards, as a graph for the user's backend."""

from __future__ import annotations

import numbers
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx, nn
from torch.overrides import TorchFunctionMode

from seqsync.torch._internals import compat, symbolic
from seqsync.torch._internals.symbolic import NotLocal
from seqsync.torch._sharded import dispatch
from seqsync.torch._sharded.compiled import writes
from seqsync.torch._sharded.compiled.keys import CONSTANTS
from seqsync.torch._sharded.compiled.nodes import replace_leaves
from seqsync.torch._sharded.compiled.stretch import Argument
from seqsync.torch._sharded.operators import Function, Kwargs, tensors_in
from seqsync.torch._sharded.tensor import Sharded

_METHODS = {id(x): name for name in dir(Tensor) if callable(x := getattr(Tensor, name, None))}
_RMS_NORMS = torch.rms_norm, nn.functional.rms_norm
_CASTS = "to", "type_as", "float"
# Operators that return one of these only answer a question, and are not recorded.
_ANSWERS = numbers.Number, tuple, list, *CONSTANTS, *symbolic.SYMBOLIC


class Input(NamedTuple):
    """A fake tensor that may become an argument of the graph."""

    fake: Tensor
    argument: Argument
    version: int | None


class Recorder(TorchFunctionMode):
    def __init__(self) -> None:
        super().__init__()
        self.graph = fx.Graph()
        self.operators = 0
        self.used: list[Input] = []  # in the order of the graph's arguments
        self._offered: dict[int, Input] = {}
        self._nodes: dict[int, fx.Node] = {}  # by the `id` of the tensor
        self._symbols: dict[str, fx.Node] = {}
        self._alive: list[Tensor] = []  # so that no `id` is used again
        self._grad_enabled = torch.is_grad_enabled()
        self._end_of_arguments = self.graph.placeholder("end")

    def offer(self, fake: Tensor, argument: Argument) -> Tensor:
        """Lets operators use `fake`. A real run finds its value by `argument`."""
        self._offered[id(fake)] = Input(fake, argument, compat.version(fake))
        return fake

    def require(self, x: Tensor) -> None:
        """Raises unless the graph can compute `x`."""
        if id(x) not in self._nodes and id(x) not in self._offered:
            raise NotLocal("uses a tensor from outside the graph")

    def has_written_input(self) -> bool:
        return any(compat.version(x.fake) != x.version for x in self.used)

    def has_split_intermediates(self, outputs: Sequence[Tensor]) -> bool:
        """Whether the graph makes a tensor with a row for each token that it does not return."""
        lasting = [*(x.fake for x in self.used), *outputs]
        split = (x for x in self._alive if any(map(symbolic.is_unknown, x.shape)))
        return not all(writes.shares_memory(x, lasting) for x in split)

    def finish(self, outputs: Sequence[Tensor]) -> fx.GraphModule:
        self.graph.output(tuple(map(self._node_of, outputs)))
        self.graph.erase_node(self._end_of_arguments)
        return fx.GraphModule(nn.Module(), self.graph)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if Sharded in types and symbolic.consults_subclasses():
            with self:  # PyTorch has suspended the mode, but it must see what the rule does
                return dispatch.on_function(func, args, kwargs)
        result = _fake_result(func, args, kwargs)
        is_attribute = getattr(func, "__name__", "") == "__get__"
        if _changes_nothing(func, args, kwargs, result):
            return result
        if _has_shard(result):
            self._record(func, args, kwargs, result)
        elif not is_attribute and _has_shard((args, kwargs)):
            if result is None:  # it is called for its effect, as `x[i] = y` is
                self._record(func, args, kwargs, result)
            elif not isinstance(result, (Tensor, *_ANSWERS)):
                raise NotLocal("has an effect that a graph cannot hold")
        return result

    def _record(self, func: Function, args: Any, kwargs: Kwargs, result: Any) -> None:
        if torch.is_grad_enabled() != self._grad_enabled:
            raise NotLocal("has a backward pass of its own")
        kinds = Tensor, torch.Size, *symbolic.SYMBOLIC
        node = self._call(func, *replace_leaves((args, kwargs), kinds, self._argument_for))
        self.operators += 1
        if isinstance(result, Tensor):
            self._name(result, node)
            return
        for index, item in enumerate(result or ()):
            if isinstance(item, Tensor):
                self._name(item, self.graph.call_function(operator.getitem, (node, index)))

    def _call(self, func: Any, args: Any, kwargs: Kwargs) -> fx.Node:
        name = getattr(func, "__name__", "")
        if name == "__set__":
            raise NotLocal("sets an attribute of a tensor")
        if name == "__get__":
            return self.graph.call_function(getattr, (args[0], func.__self__.__name__))
        if id(func) in _METHODS:
            return self.graph.call_method(_METHODS[id(func)], tuple(args), kwargs)
        return self.graph.call_function(func, tuple(args), kwargs)

    def _name(self, x: Tensor, node: fx.Node) -> None:
        self._nodes[id(x)] = node
        self._alive.append(x)

    def _argument_for(self, value: Any) -> Any:
        if isinstance(value, Tensor):
            return self._node_of(value)
        if isinstance(value, torch.Size):
            return tuple(map(self._argument_for, value))
        return value if type(value) is int else symbolic.emit(value, self._node_of_symbol)

    def _node_of(self, x: Tensor) -> fx.Node:
        if id(x) not in self._nodes:
            self.require(x)
            with self.graph.inserting_before(self._end_of_arguments):
                self._name(x, self.graph.placeholder(f"x{len(self.used)}"))
            self.used.append(self._offered[id(x)])
        return self._nodes[id(x)]

    def _node_of_symbol(self, name: str) -> fx.Node:
        """Reads a symbol from the shape of an input, if possible one that is used anyway."""
        if name in self._symbols:
            return self._symbols[name]
        for fake, _, _ in (*self.used, *self._offered.values()):
            names = list(map(symbolic.name_of, fake.shape))
            if name in names:
                size = self.graph.call_method("size", (self._node_of(fake), names.index(name)))
                self._symbols[name] = size
                return size
        raise NotLocal("gives a shape that depends on values")


def _fake_result(func: Function, args: Any, kwargs: Kwargs) -> Any:
    if func in _RMS_NORMS and args and args[0].ndim in (4, 5):
        # With these numbers of axes, its test for a channels-last layout needs the shard's size.
        return func(args[0][None, None], *args[1:], **kwargs)[0, 0]
    return func(*args, **kwargs)


def _changes_nothing(func: Function, args: Any, kwargs: Kwargs, result: object) -> bool:
    """Whether it is a cast to the type that a tensor has. Types are the same in every run."""
    is_cast = _METHODS.get(id(func)) in _CASTS and "memory_format" not in kwargs
    return is_cast and result is args[0]


def _has_shard(value: object) -> bool:
    """Rules also compute with tensors on the meta device, to predict shapes and strides."""
    return any(symbolic.is_fake(x) and x.device.type != "meta" for x in tensors_in([value], []))
