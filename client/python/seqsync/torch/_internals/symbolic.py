"""Tensors without values and sizes that are symbols, from the private parts of torch.compile.

    sizes = Sizes()
    length = sizes.symbol("length", 100)
    length >= 16                                    # True, and from now on a condition
    conditions = sizes.conditions([length])
    conditions.bind([8])                            # None
    evaluate(2 * length, conditions.bind([300]))    # 600

Import this file only if PyTorch has the names of `private_names.COMPILE`.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from types import CodeType
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx
from torch._dispatch.python import enable_python_dispatcher
from torch._dynamo.source import LocalSource
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.fx.experimental.symbolic_shapes import SYMPY_INTERP, DimDynamic, ShapeEnv, SymExprPrinter
from torch.utils._sympy.interp import sympy_interp
from torch.utils._sympy.reference import PythonReferenceAnalysis

from seqsync._patching import patched

SYMBOLIC = torch.SymInt, torch.SymFloat, torch.SymBool
Bindings = Mapping[str, int]  # the value of each symbol, by its name

without_torch_function = torch._C.DisableTorchFunction
consults_subclasses: Callable[[], bool] = torch._C._is_torch_function_enabled


class NotLocal(BaseException):
    """An operator cannot be part of a stretch. The message says why, with it as the subject.

    It is no `Exception`, so that no rule takes it for an error of the operator's arguments.
    """


class _FakeMode(FakeTensorMode):
    def dispatch(self, func: Any, *args: Any, **kwargs: Any) -> Any:
        if torch.Tag.nondeterministic_seeded in func.tags:
            raise NotLocal("may draw random numbers")
        return super().dispatch(func, *args, **kwargs)


class Conditions(NamedTuple):
    """What a list of numbers must satisfy so that code takes the branches that it has taken."""

    code: CodeType
    positions: dict[str, int]  # of each symbol in that list

    def bind(self, numbers: Sequence[int]) -> Bindings | None:
        """Returns the values of the symbols, or None if `numbers` violate a condition."""
        arguments = {f"t{i}": number for i, number in enumerate(numbers)}
        if not eval(self.code, SYMPY_INTERP, {"L": arguments}):
            return None
        return {name: numbers[position] for name, position in self.positions.items()}


class Sizes:
    """Makes symbols, and records each comparison of them."""

    def __init__(self) -> None:
        self._env = ShapeEnv(allow_scalar_outputs=False, allow_dynamic_output_shape_ops=False)
        self._fake_mode = _FakeMode(shape_env=self._env, allow_fallback_kernels=False)
        self.symbols: dict[Hashable, Any] = {}

    @contextlib.contextmanager
    def faking(self) -> Iterator[None]:
        """Makes new tensors fake. Operators take their Python forms, which keep sizes symbolic."""
        # Fake tensors log each failure of an operator, but in a rehearsal that is no error.
        logger = logging.getLogger(FakeTensor.__module__)
        with patched(logger, "disabled", True), self._fake_mode, enable_python_dispatcher():
            yield

    def symbol(self, name: str | None, value: int) -> Any:
        """Returns the symbol for a size that varies, or without a `name` the constant `value`."""
        if name is None or value < 2:  # PyTorch treats 0 and 1 as special
            return value
        if (name, value) not in self.symbols:
            source = LocalSource(f"size{len(self.symbols)}")
            symbol = self._env.create_symbol(value, source, DimDynamic.DYNAMIC)
            self.symbols[name, value] = self._env.create_symintnode(symbol, hint=value)
        return self.symbols[name, value]

    def unknown(self) -> Any:
        """Returns a size that has no value. Code that branches on it raises."""
        with self._env.ignore_fresh_unbacked_symbols():
            size = self._env.create_unbacked_symint()
        torch._check(size >= 0)
        return size

    def has_fixed_symbol(self) -> bool:
        """Whether code has read the value of a symbol, as `int` and `range` do."""
        return any(name_of(size) is None for size in self.symbols.values())

    def conditions(self, sizes: Sequence[Any]) -> Conditions:
        """Returns the conditions so far, on numbers in the place of `sizes`."""
        text = self._env.produce_guards_expression(sizes, ignore_static=False)
        positions = {name: i for i, size in enumerate(sizes) if (name := name_of(size))}
        return Conditions(compile(text or "True", "<conditions>", "eval"), positions)


def name_of(value: object) -> str | None:
    """Returns the expression of a symbolic number, such as "2*s0", or None for a constant."""
    if not isinstance(value, SYMBOLIC) or not value.node.expr.free_symbols:
        return None
    return str(value.node.expr)


def is_unknown(value: object) -> bool:
    """Whether `value` depends on a size that has no value."""
    return isinstance(value, SYMBOLIC) and not value.node.has_hint()


def evaluate(value: Any, bindings: Bindings) -> Any:
    """Returns the number that the symbolic `value` stands for."""
    return eval(_code_of(value.node.expr), SYMPY_INTERP, bindings)


@functools.lru_cache(1024)
def _code_of(expression: Any) -> CodeType:
    return compile(SymExprPrinter().doprint(expression), "<size>", "eval")


def emit(value: Any, node_of: Callable[[str], fx.Node]) -> Any:
    """Adds nodes that compute the symbolic `value` to the graph that has those of its symbols."""
    expression = value.node.expr
    symbols = {x: node_of(str(x)) for x in sorted(expression.free_symbols, key=str)}
    if not symbols:
        return evaluate(value, {})
    tracer = fx.proxy.GraphAppendingTracer(next(iter(symbols.values())).graph)
    proxies = {symbol: fx.Proxy(node, tracer) for symbol, node in symbols.items()}
    return sympy_interp(PythonReferenceAnalysis, proxies, expression).node


def is_fake(x: object) -> bool:
    return type(x) is FakeTensor


def expect_other_sizes(x: Tensor, axes: Iterable[int]) -> None:
    """Unlike `maybe_mark_dynamic`, this recompiles no other function that gets `x`."""
    vars(x)["_dynamo_propagated_dynamic_indices"] = set(axes)
