"""Orders FlexAttention, whose arguments `score_mod` and `mask_mod` are functions of the script.

The script runs each of them once, on meta tensors, and records its operators. All ranks compile a
kernel from those. The tensors and numbers that a function has captured become operands.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx
from torch.overrides import TorchFunctionMode

from seqsync import _patches
from seqsync.torch._internals import compat, dynamo_nodes
from seqsync.torch._sharded.call import is_bypassed
from seqsync.torch._sharded.compiled.flex import dispatcher
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._sharded.operators import each_tensor, tensors_in
from seqsync.torch._single import alone, patches
from seqsync.torch._single.orders import order, publish
from seqsync.torch._single.process import UnsendableError, has_number

_INDICES = 4  # the sample, the head, the query and the key
_UNFUSED_WARNING = "flex_attention_performance"


class _Value(NamedTuple):
    """Refers to an argument or a result, or to a capture."""

    is_capture: bool
    position: int


class _Recording(NamedTuple):
    arguments: int
    captures: int
    calls: tuple[tuple[str, tuple[Any, ...], tuple[tuple[str, Any], ...]], ...]
    result: _Value


class _Recorder(TorchFunctionMode):
    """Records the operators that depend on the `arguments`. All others run as usual."""

    def __init__(self, arguments: list[Tensor], device: torch.device) -> None:
        super().__init__()
        self.values = list(arguments)
        self.captures: list[Any] = []
        self.calls: list[Any] = []
        self._device = device

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not any(x.is_meta for x in tensors_in((args, kwargs), [])):
            return func(*args, **kwargs)
        path = compat.path_of(func)
        if path is None:
            raise UnsendableError(f"its functions call {func}, which is no operator of PyTorch")
        if path == "Tensor.device.__get__":
            return self._device
        if func.__name__ == "to" and torch.device in map(type, (*args, *kwargs.values())):
            args = tuple(x for x in args if not isinstance(x, torch.device))
            kwargs = {name: x for name, x in kwargs.items() if name != "device"}
            if len(args) + len(kwargs) == 1:
                return args[0]
        result = _on_meta(func, args, kwargs)
        if path.endswith("__get__") and not isinstance(result, Tensor):
            return result
        if not isinstance(result, Tensor):
            raise UnsendableError(f"its functions call {path}, whose result is no tensor")
        options = tuple((name, self.refer_to(x)) for name, x in kwargs.items())
        self.calls.append((path, self.refer_to(args), options))
        self.values.append(result)
        return result

    def refer_to(self, x: Any) -> Any:
        """A number is a capture, so that the kernel may serve other values of it."""
        if isinstance(x, tuple | list):
            return tuple(map(self.refer_to, x))
        if isinstance(x, Tensor) and x.is_meta:
            return _Value(False, next(i for i, y in enumerate(self.values) if y is x))
        if isinstance(x, Tensor) or type(x) is int:
            self.captures.append(x)
            return _Value(True, len(self.captures) - 1)
        if isinstance(x, slice):
            raise UnsendableError("its functions take a slice")
        return x


def _blank(x: Tensor) -> Tensor:
    return torch.empty(x.shape, dtype=x.dtype, device="meta")


def _on_meta(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    args, kwargs = each_tensor((args, kwargs), _blank)
    if func.__name__ == "__getitem__":  # PyTorch would read the value of a scalar index.
        args = args[0], each_tensor(args[1], lambda x: x if x.ndim else 0)
    try:
        result = func(*args, **kwargs)
    except RuntimeError as error:
        raise UnsendableError(f"its functions cannot be recorded ({error})") from None
    return _blank(result) if isinstance(result, Tensor) else result


def _record(
    function: Callable[..., Tensor], dtypes: list[torch.dtype], device: torch.device
) -> tuple[_Recording, tuple[Any, ...]]:
    arguments = [torch.empty((), dtype=dtype, device="meta") for dtype in dtypes]
    with _Recorder(arguments, device) as recorder:
        result = function(*arguments)
    reference = recorder.refer_to(result)
    captures = tuple(recorder.captures)
    return _Recording(len(dtypes), len(captures), tuple(recorder.calls), reference), captures


@functools.lru_cache(256)
def _as_graph(recording: _Recording) -> fx.GraphModule:
    graph = fx.Graph()
    values = [graph.placeholder(f"argument_{i}") for i in range(recording.arguments)]
    captures = [graph.placeholder(f"capture_{i}") for i in range(recording.captures)]

    def resolve(x: Any) -> Any:
        if type(x) is _Value:
            return (captures if x.is_capture else values)[x.position]
        return tuple(map(resolve, x)) if type(x) is tuple else x

    for path, args, options in recording.calls:
        kwargs = {name: resolve(x) for name, x in options}
        *_, owner, name = "", *path.split(".")
        if name == "__getitem__":
            node = graph.call_function(operator.getitem, resolve(args))
        elif owner.startswith("Tensor"):
            node = graph.call_method(name, resolve(args), kwargs)
        else:
            node = graph.call_function(operator.attrgetter(path)(torch), resolve(args), kwargs)
        values.append(node)
    graph.output(resolve(recording.result))
    return fx.GraphModule(torch.nn.Module(), graph)


class _Kernel(NamedTuple):
    is_fused: bool  # by Inductor, as the script has asked
    has_statistics: bool
    functions: object  # that it is compiled for


@functools.lru_cache(256)
def _compiled(kernel: _Kernel) -> Callable[..., Any]:
    used = (0, 1, 2) if kernel.has_statistics else (0,)
    function = dynamo_nodes.flex_kernel_of(torch.ops.higher_order.flex_attention, used)
    compiled = torch.compile(function, backend="inductor" if kernel.is_fused else "eager")

    def run(*args: Any) -> Any:
        with entered(None), compat.without_modes(), compat.with_compiler():
            return compiled(*args)

    return run


@contextlib.contextmanager
def taking_over() -> Iterator[None]:
    """Surrounds the model's code, whose `flex_attention` runs uncompiled up to its operator."""
    is_imported = "torch.nn.attention.flex_attention" in sys.modules
    with (
        _patches.flex_operator.wrapped(_attend, _warn, _validate)
        if is_imported
        else contextlib.nullcontext()
    ):
        yield


def _warn(original: Callable[..., None], warning_id: str, *args: Any, **kwargs: Any) -> None:
    if not (warning_id == _UNFUSED_WARNING and compat.flex_request().is_fused):
        original(warning_id, *args, **kwargs)


def _validate(original: Callable[..., None], *args: Any) -> None:
    """PyTorch reads the offsets of the operands in their storage, which would gather them."""
    original(*each_tensor(args, _blank))


def _attend(original: object, *args: Any) -> Any:
    score_mod, (*_, mask_mod) = args[3:5]
    request = compat.flex_request()
    cause = ""
    if any(map(has_number, args[:3])) and not is_bypassed():
        try:
            return _order(request, args)
        except UnsendableError as error:
            cause = str(error)
    kernel = _Kernel(*request, tuple(getattr(x, "__code__", None) for x in (score_mod, mask_mod)))
    return alone.run("flex_attention", _compiled(kernel), (*args, (), ()), {}, cause)


def _order(request: compat.FlexRequest, args: Sequence[Any]) -> Any:
    q, k, v, score_mod, (*tables, mask_mod), scale, options = args
    if unknown := patches.unknown_surroundings():
        raise UnsendableError(f"helpers lack {unknown}")
    indices = [torch.int32] * _INDICES
    score_dtype = torch.promote_types(q.dtype, torch.float32)
    score, score_captures = _record(score_mod, [score_dtype, *indices], q.device)
    mask, mask_captures = _record(mask_mod, indices, q.device)
    kernel = _Kernel(*request, (score, mask))
    return order(_flex, kernel, [q, k, v], tables, scale, options, score_captures, mask_captures)


def _flex(kernel: _Kernel, operands: list[Tensor], tables: list[Any], *others: Any) -> Any:
    score, mask = map(_as_graph, kernel.functions)  # type: ignore[call-overload]
    result = dispatcher(_compiled(kernel))(*operands, score, (*tables, mask), *others)
    return publish(result, operands)
