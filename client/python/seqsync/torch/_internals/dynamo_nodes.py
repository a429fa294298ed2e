"""The private names of PyTorch that concern single nodes of Dynamo's graphs."""

from __future__ import annotations

import dataclasses
import enum
import functools
import itertools
import types
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx

from seqsync.torch._internals.private_names import CAPTURE

Function = Callable[..., Any]


def torch_name(node: fx.Node) -> str:
    """The name of the function of PyTorch that `node` calls, or ""."""
    package, _, _ = str(getattr(node.target, "__module__", "")).partition(".")
    return getattr(node.target, "__name__", "") if package == "torch" else ""


# Global state. The functions go by name, since releases move them between modules.

# Each function that enters a context, and the one that leaves it.
TRANSFORMS = {
    "_vmap_increment_nesting": "_vmap_decrement_nesting",
    "_grad_increment_nesting": "_grad_decrement_nesting",
    "_jvp_increment_nesting": "_jvp_decrement_nesting",
    "_enter_dual_level": "_exit_dual_level",
}
CONTEXTS = {
    "_enter_autocast": "_exit_autocast",
    "_enter_inference_mode": "_exit_inference_mode",
    **TRANSFORMS,
}
READ_DATA = "_get_data_attr"  # stands for `x.data`, but bypasses `__torch_function__`
ASSIGN_DATA = "shallow_copy_data_"  # stands for `x.data = y`, but changes only a wrapper
WITHOUT_EFFECT = "_log_api_usage_once"


def leave_context(leave: Function, entered: object) -> None:
    """Calls a value of `CONTEXTS`, whose key has returned `entered`."""
    if leave.__name__.endswith("_nesting"):
        leave()
    elif leave.__name__ == "_exit_dual_level":
        leave(level=entered)
    else:
        leave(entered)


def _allow_saved_tensor_hooks(allowed: bool) -> None:
    if allowed:
        torch._C._autograd._saved_tensors_hooks_enable()


def setting_of(node: fx.Node) -> tuple[Function, Function] | None:
    """The functions that read and write the setting that `node` changes, if any."""
    name = torch_name(node)
    if name == "_saved_tensors_hooks_disable":
        autograd: Any = torch._C._autograd
        return autograd._saved_tensors_hooks_is_enabled, _allow_saved_tensor_hooks
    readers: dict[str, Function] = {
        "_set_grad_enabled": torch.is_grad_enabled,
        "_set_fwd_grad_enabled": torch._C._is_fwd_grad_enabled,
        "_set_deterministic_algorithms": torch.are_deterministic_algorithms_enabled,
        "_sdpa_kernel": lambda: torch.nn.attention._cur_sdpa_kernel_backends(),
    }
    return (readers[name], node.target) if name in readers and callable(node.target) else None


# Arguments and numbers


def is_of_type(argument: fx.Node, kind: type[Tensor]) -> bool:
    """Whether `argument` is a tensor of type `kind` that Dynamo has taken for a plain one."""
    source: Any = argument.meta.get("grapharg")
    return bool(source) and getattr(source.example, "pytype", None) is kind


def is_wrapped_number(node: fx.Node) -> bool:
    """Whether `node` is an argument that Dynamo passes as a tensor, in place of a number."""
    argument: Any = node.meta.get("grapharg")
    return bool(argument and argument.pass_arg_as_tensor and not argument.is_tensor)


class SymbolicNumber(NamedTuple):
    """A number of a graph that follows from symbols."""

    expression: Any  # of SymPy
    kind: Callable[[Any], object]

    @property
    def symbols(self) -> set[object]:
        return set(self.expression.free_symbols)

    def value(self, bindings: dict[object, float]) -> object:
        return self.kind(self.expression.xreplace(bindings))


def formula_of(number: object) -> SymbolicNumber | None:
    if not isinstance(number, torch.SymInt | torch.SymFloat | torch.SymBool):
        return None
    return SymbolicNumber(number.node.expr, number.node.pytype)


def symbols_of(arguments: list[fx.Node]) -> dict[object, int]:
    """The symbols that are `arguments` of a graph, with their positions."""
    symbols = {}
    for position, argument in enumerate(arguments):
        for node in argument.users if is_wrapped_number(argument) else [argument]:
            formula = formula_of(node.meta.get("example_value"))
            is_argument = node is argument or node.target == "item"
            if is_argument and formula and formula.expression.is_Symbol:
                symbols[formula.expression] = position
    return symbols


def assumes_constants() -> bool:
    """Whether Dynamo makes a number an argument only after it has seen it change."""
    return bool(torch._dynamo.config.assume_static_by_default)


# Higher-order operators

CHECKPOINTS = "tag_activation_checkpoint", "wrap_activation_checkpoint"
# Those that only call their first argument, and the position at which its operands begin.
PLAIN_CALLS = {"wrap": 1, "invoke_subgraph": 2}
REGISTER_HOOK = "register_hook"
TRITON_LAUNCH = "triton_kernel_wrapper_mutation"
ALLOWED_FUNCTION = "trampoline_autograd_apply"  # calls a custom function with `allow_in_graph`


def higher_order_name(node: fx.Node) -> str | None:
    return node.target.name() if isinstance(node.target, torch._ops.HigherOrderOperator) else None


def checkpoint_contexts(body: fx.GraphModule) -> Function | None:
    """The `context_fn` of the checkpoint around `body`."""
    return body.meta.get("_checkpoint_context_fn")


_kernel_numbers = itertools.count()


def flex_kernel(node: fx.Node) -> Function:
    """FlexAttention's operator as a function to compile. Unused results of `node` are None."""
    return flex_kernel_of(node.target, tuple(item.args[1] for item in node.users if item.users))


def flex_kernel_of(operator: Any, used: tuple[object, ...]) -> Function:
    """Likewise. Only the results at the positions in `used` are tensors."""

    def kernel(*args: Any) -> tuple[Tensor | None, ...]:
        q, k, v, score_mod, block_mask, scale, options, score_captures, mask_captures = args
        for x in (q, k, v):  # the kernel is specialized for the number and the size of the heads
            torch._dynamo.mark_static(x, -3)
            torch._dynamo.mark_static(x, -1)

        # Under torch.compile, the operator finds the captures itself.
        def score(*scalars: Tensor) -> Any:
            return score_mod(*scalars, *score_captures)

        def mask(*indices: Tensor) -> Any:
            return block_mask[-1](*indices, *mask_captures)

        results = operator(q, k, v, score, (*block_mask[:-1], mask), scale, options)
        return tuple([x if i in used else None for i, x in enumerate(results)])

    # torch.compile limits the graphs of a code object, and remembers sizes under its name.
    code = kernel.__code__.replace(co_name=f"flex_attention_{next(_kernel_numbers)}")
    return types.FunctionType(code, globals(), closure=kernel.__closure__)


# Calls that Dynamo traces into, although they are dispatched as one operator

TRACED_CALL = "seqsync_traced_call"  # the key of a `TracedCall` in `node.meta`
_operator_codes: set[types.CodeType] = set()


class Kind(enum.Enum):
    """Where a function has its rule from."""

    LIBRARY = enum.auto()
    REGISTERED = enum.auto()
    UNKNOWN = enum.auto()


@dataclasses.dataclass
class TracedCall:
    """Belongs to a node that does nothing, but has the function and its arguments."""

    name: str
    kind: Kind
    nodes: list[fx.Node]  # what Dynamo has made of the call
    results: dict[fx.Node, tuple[object, ...]]  # with the indices that find each in the result
    has_pending_changes: bool  # to Python objects, which Dynamo makes only after the graph


class NewObject(NamedTuple):
    """An argument that the traced code has made, such as a dataclass of tensors."""

    cls: Any
    attributes: dict[str, object]


@fx.node.has_side_effect
def _mark_call(function: object, args: object, kwargs: object) -> None:
    """Keeps the arguments of a traced call in the graph."""


def trace_as_operator(function: Function) -> None:
    """Has calls of `function` marked. After a graph break, it runs uncompiled."""
    _operator_codes.add(function.__code__)
    torch._dynamo.eval_frame.skip_code(function.__code__)


def call_methods(
    is_captured: Callable[[Any], bool], kind_of: Callable[[Any], Kind]
) -> list[tuple[type, str, Function]]:
    """Methods with which Dynamo marks the calls of custom functions in captured graphs."""
    from torch._dynamo.variables import AutogradFunctionVariable, UserFunctionVariable

    call_apply = AutogradFunctionVariable.call_apply
    call_function = UserFunctionVariable.call_function

    @CAPTURE.reading()
    def trace_call(method: Function, function: Any, variable: Any, tx: Any, *arguments: Any) -> Any:
        trace = functools.partial(method, variable, tx, *arguments)
        _realize(arguments)  # a sharded input may be the reason to capture the graph
        if not is_captured(tx.output):
            return trace()
        try:
            operands = _as_argument(tx.output, (variable, *arguments))
        except (NotImplementedError, RecursionError):  # an object may contain itself
            return trace()
        marker = tx.output.create_proxy("call_function", _mark_call, operands, {}).node
        result = trace()
        marker.meta[TRACED_CALL] = TracedCall(
            function.__name__,
            kind_of(function),
            _nodes_after(marker),
            dict(_results_in(result)),
            _has_pending_changes(tx.output),
        )
        return result

    def trace_apply(variable: Any, tx: Any, args: Any, kwargs: Any) -> Any:
        with CAPTURE.reading():
            function = variable.fn_cls
        return trace_call(call_apply, function, variable, tx, args, kwargs)

    def trace_function(variable: Any, tx: Any, args: Any, kwargs: Any) -> Any:
        is_function = type(variable) is UserFunctionVariable
        if is_function and getattr(variable.fn, "__code__", None) in _operator_codes:
            return trace_call(call_function, variable.fn, variable, tx, args, kwargs)
        return call_function(variable, tx, args, kwargs)

    return [
        (AutogradFunctionVariable, "call_apply", trace_apply),
        (UserFunctionVariable, "call_function", trace_function),
    ]


def _realize(variables: object) -> None:
    """Makes inputs of the tensors in `variables`, which Dynamo otherwise does at first use."""
    torch._dynamo.variables.LazyVariableTracker.realize_all(variables)


def _as_argument(graph: Any, value: Any) -> Any:
    """Turns Dynamo's variables into arguments of a node, or raises `NotImplementedError`."""
    variables = torch._dynamo.variables
    if type(value) is dict:
        return {key: _as_argument(graph, item) for key, item in value.items()}
    if type(value) in (tuple, list):
        return tuple(_as_argument(graph, item) for item in value)
    value = value.realize()
    if isinstance(value, variables.TensorVariable | variables.tensor.SymNodeVariable):
        return value.as_proxy()
    if isinstance(value, variables.ConstantVariable):
        return value.as_python_constant()
    if value.python_type() is torch.Size:
        return value.as_proxy()
    if value.python_type() in (tuple, list):
        return value.python_type()(_as_argument(graph, value.items))
    is_weak = value.python_type() is weakref.ref
    if is_weak and isinstance(value.source, torch._dynamo.source.WeakRefCallSource):
        return _object_input(graph, value.source.base)  # Dynamo names the referent instead.
    if value.source is not None:
        return _object_input(graph, value.source)
    class_source = getattr(value.mutation_type, "cls_source", None)
    if type(value) is not variables.UserDefinedObjectVariable or class_source is None:
        raise NotImplementedError
    attributes = graph.side_effects.store_attr_mutations.get(value, {})
    return NewObject(_object_input(graph, class_source), _as_argument(graph, attributes))


def _object_input(graph: Any, source: Any) -> Any:
    """Makes any object an input, since Dynamo reuses a graph for others that trace alike."""
    from torch._dynamo.variables.builder import GraphArg

    example = 0  # Dynamo only searches it for symbols
    proxy = graph.root_tracer.create_graph_input("seqsync_object", object, example, source=source)
    proxy.node.meta["grapharg"] = GraphArg(source, example, False, None, is_tensor=False)
    return proxy


def _nodes_after(marker: fx.Node) -> list[fx.Node]:
    later = itertools.takewhile(lambda node: node is not marker, reversed(marker.graph.nodes))
    return [node for node in later if node.op.startswith("call")][::-1]


def _results_in(value: Any, path: tuple[object, ...] = ()) -> Iterator[tuple[fx.Node, Any]]:
    variables = torch._dynamo.variables
    if isinstance(value, variables.TensorVariable):
        yield value.as_proxy().node, path
    elif isinstance(value, variables.BaseListVariable):
        for index, item in enumerate(value.items):
            yield from _results_in(item, (*path, index))


def _has_pending_changes(graph: Any) -> bool:
    base = torch._dynamo.variables.base
    existing = base.AttributeMutationExisting, base.ValueMutationExisting
    effects = graph.side_effects
    return any(
        isinstance(variable.mutation_type, existing) and effects.is_modified(variable)
        for variable in effects.id_to_variable.values()
    )
