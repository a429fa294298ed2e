"""Wraps a method of a module in place.

The module must keep its class, stay picklable, and still compile. For the last, a wrapper is a
generator: torch.compile then sees none of the wrapper's code, and still compiles the method.

    def doubled(module, args, kwargs):
        result = yield args, kwargs  # calls the method, and raises if that does
        return 2 * result

    wrap(module, doubled)

A wrapper may yield again to repeat the call. If a pickle stores it, it needs a name in pickles.py.

If compiled code calls the module, the graph breaks there, unless the wrapper has a counterpart that
Dynamo can trace. See `in_graphs`.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Generator
from typing import Any

import torch
from torch import nn

from seqsync import _patches
from seqsync._patching import patched
from seqsync.torch import pickles
from seqsync.torch._internals import compat, dynamo, tree
from seqsync.torch._models.explain.counts import compiled_modules
from seqsync.torch._models.layers import compiled_layers
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.interop import traced
from seqsync.torch._sharded.semantics import tracebacks

_COPIED = "__module__", "__name__", "__qualname__", "__doc__"  # attributes, all of which pickle
_PYTORCH_LAYERS = (
    nn.Sequential.forward,
    nn.TransformerEncoderLayer.forward,
    nn.TransformerDecoderLayer.forward,
)

Args = tuple[Any, ...]
Kwargs = dict[str, Any]
Arguments = tuple[Args, Kwargs]
Wrapping = Generator[Arguments, Any, Any]  # one run of a wrapper
Wrapper = Callable[[nn.Module, Args, Kwargs], Wrapping]
Method = Callable[..., object]
Traceable = Callable[[nn.Module, Method, Args, Kwargs], object]

_METHOD: Arguments = (), {}  # a wrapper yields this very object to get its method


def wrap(module: nn.Module, wrapper: Wrapper, method: str = "forward") -> None:
    """Wraps `method` once. The module's class, attributes and signature stay as they are."""
    wrappers = module.__dict__.setdefault("_seqsync_wrappers", [])
    if (wrapper, method) in wrappers:
        return
    wrappers.append((wrapper, method))
    if method == "forward":
        follow_class(module)
    _patches.module_methods(module, method, wrapped(module, wrapper, method))


def wrapped(module: nn.Module, wrapper: Wrapper, method: str = "forward") -> Method:
    """Returns `method` inside `wrapper`, as a partial, since a closure would not pickle."""
    inner = getattr(module, method)
    kind = _CallMethod if method == compat.CALL_METHOD else functools.partial
    outer = kind(run, wrapper, module, inner)
    return functools.update_wrapper(outer, inner, _COPIED, updated=())


def follow_class(module: nn.Module) -> None:
    """Precedes the wrapping of `forward`, which would otherwise hide later patches of the class."""
    if "forward" not in vars(module) and inspect.ismethod(module.forward):
        forward = functools.partial(class_forward, module)
        functools.update_wrapper(forward, module.forward, _COPIED, updated=())
        vars(module)["forward"] = forward


@pickles.named("class_forward")
@compat.never_begins_graph
def class_forward(module: nn.Module, /, *args: object, **kwargs: object) -> object:
    """Calls the `forward` that the module's class has now."""
    forward = type(module).forward
    if traced.is_enabled and forward in _PYTORCH_LAYERS:
        return _pytorch_forward(module, args, kwargs)
    return forward(module, *args, **kwargs)


def _pytorch_forward(module: nn.Module, args: Args, kwargs: Kwargs) -> object:
    """Gives torch.compile a place to begin a graph, which it never does in PyTorch's own files."""
    return type(module).forward(module, *args, **kwargs)


def in_graphs(wrapper: Wrapper) -> Callable[[Traceable], Traceable]:
    """Declares the function that Dynamo traces in the place of `wrapper`.

    It gets the module, the wrapped method and the arguments. It returns the result of the call, or
    `NotImplemented` to break the graph and run `wrapper`.
    """

    def declare(function: Traceable) -> Traceable:
        vars(wrapper)["traceable"] = function
        return function

    return declare


def is_wrapped(module: nn.Module, wrapper: Wrapper) -> bool:
    """Returns whether `wrapper` is the outermost wrapper of `forward`."""
    bound_arguments: Args = getattr(module.forward, "args", ())
    return bound_arguments[:1] == (wrapper,)


@pickles.named("run")
@compat.never_begins_graph
def run(
    wrapper: Wrapper, module: nn.Module, inner: Method, /, *args: object, **kwargs: object
) -> object:
    """Calls `inner` whenever `wrapper` yields, and returns what `wrapper` returns."""
    if torch.compiler.is_dynamo_compiling():
        return _trace(wrapper, module, inner, args, kwargs)
    compiler = compat.set_compiler(None)
    try:
        if compiler and running.call is None:
            compiled_modules.add(module)
        wrapping = wrapper(module, args, kwargs)
        is_done, value = _resume(wrapping.send, [None])
        while not is_done:
            try:
                if value is _METHOD:
                    result: list[object] = [functools.partial(_call_later, compiler, module, inner)]
                else:
                    result = [_call(compiler, module, inner, *value)]
            except BaseException as error:
                is_done, value = _resume(wrapping.throw, [error])
            else:
                is_done, value = _resume(wrapping.send, result)
    except Exception as error:
        tracebacks.shorten(error)
        raise
    finally:
        compat.set_compiler(compiler)
    return value


def wrapped_method() -> Generator[Arguments, Any, Method]:
    """A wrapper yields from this to get its method, which it may then call at any time."""
    inner: Method = yield _METHOD
    return inner


def is_compiled(method: object) -> bool:
    """Returns whether torch.compile runs a result of `wrapped_method`, or a partial around it."""
    if not isinstance(method, functools.partial):
        return False
    return (
        bool(method.args[0]) if method.func is _call_later else any(map(is_compiled, method.args))
    )


@compat.never_begins_graph
def _call_later(
    compiler: object, module: nn.Module, inner: Method, /, *args: object, **kwargs: object
) -> object:
    present = compat.set_compiler(None)
    try:
        return _call(compiler, module, inner, args, kwargs)
    finally:
        compat.set_compiler(present)


@pickles.named("CallMethod")
class _CallMethod(functools.partial):  # type: ignore[type-arg]
    """`Module.compile` demands a code object of the method that it compiles."""

    __code__ = run.__code__


def _call(compiler: object, module: nn.Module, inner: Method, args: Args, kwargs: Kwargs) -> object:
    """Calls `inner` under torch.compile, if the script has asked for that."""
    if call := running.call:
        compiler = compiled_layers.compiler_inside(call, module, compiler)
        function = getattr(inner, "func", None)
        if compiler and function is not run and traced.is_enabled:  # it is the innermost wrapper
            if function is class_forward and compiled_layers.checkpoints_itself(module):
                inner = functools.partial(_compile_inside_checkpoint, compiler, module, inner)
            else:
                inner = functools.partial(dynamo.call_with_compiler, compiler, inner)
            return compiled_layers.watch(call, module, inner, args, kwargs)
    elif dynamo.is_capture_only(compiler):  # a module on plain shards has no stretches
        compiler = None
    compat.set_compiler(compiler)
    try:
        return inner(*args, **kwargs)
    finally:
        compat.set_compiler(None)


def _compile_inside_checkpoint(
    compiler: object, layer: nn.Module, forward: Method, /, *args: object, **kwargs: object
) -> object:
    """Runs a layer of transformers that checkpoints itself, and compiles the function inside.

    Dynamo traces neither a checkpoint that offloads, nor one whose function sets an attribute, as
    attention does if the package `kernels` is installed.
    """
    checkpoint = vars(layer)["_gradient_checkpointing_func"]

    def checkpoint_compiled(function: Method, *inputs: object, **options: object) -> object:
        compiled = functools.partial(dynamo.call_with_compiler, compiler, function)
        return checkpoint(compiled, *inputs, **options)

    with patched(layer, "_gradient_checkpointing_func", checkpoint_compiled):
        return forward(*args, **kwargs)


def _trace(wrapper: Wrapper, module: nn.Module, inner: Method, args: Args, kwargs: Kwargs) -> Any:
    traceable = getattr(wrapper, "traceable", None) if traced.is_enabled else None
    if traceable is not None:
        result = traceable(module, inner, args, kwargs)
        if result is not NotImplemented:
            return result
    return _run_outside_graph(wrapper, module, inner, *args, **kwargs)


@functools.partial(compat.uncompiled, recursive=False)
def _run_outside_graph(*args: Any, **kwargs: Any) -> object:
    return run(*args, **kwargs)


def _resume(resume: Callable[[Any], Arguments], value: list[object]) -> tuple[bool, Any]:
    """Returns whether the wrapper has ended, and what it has returned or yielded.

    It takes the value for the wrapper out of a list. As a plain argument, an exception would form a
    cycle with its traceback. That would keep the activations of every checkpoint, which ends its
    recomputation with an exception.
    """
    try:
        return False, resume(value.pop())
    except StopIteration as stop:
        return True, stop.value
    finally:
        tree.forget()


def unrecorded(wrapping: Wrapping) -> Wrapping:
    """Hides the operators of a wrapper from selective checkpoints, but not those of its method."""
    is_done, value = _resume_unrecorded(wrapping.send, [None])
    while not is_done:
        try:
            result = [(yield value)]
        except BaseException as error:
            is_done, value = _resume_unrecorded(wrapping.throw, [error])
        else:
            is_done, value = _resume_unrecorded(wrapping.send, result)
    return value


_resume_unrecorded = compat.unrecorded(_resume)
