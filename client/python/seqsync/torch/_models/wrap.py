"""Wraps a method of a module in place.

The module must keep its class, stay picklable, and still compile. For the last, a wrapper is a
generator: torch.compile then sees none of the wrapper's code, and still compiles the method.

    def doubled(module, args, kwargs):
        result = yield args, kwargs  # calls the method, and raises if that does
        return 2 * result

    wrap(module, doubled)

A wrapper may yield again to repeat the call. Pickled models contain its name, and the names `run`
and `class_forward`.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Generator, Iterator
from typing import Any

from torch import nn

from seqsync.torch._compat import uncompiled
from seqsync.torch._sharded import tracebacks

_COPIED = "__module__", "__name__", "__qualname__", "__doc__"  # attributes, all of which pickle

Args = tuple[Any, ...]
Kwargs = dict[str, Any]
Arguments = tuple[Args, Kwargs]
Wrapping = Generator[Arguments, Any, Any]  # one run of a wrapper
Wrapper = Callable[[nn.Module, Args, Kwargs], Wrapping]
Method = Callable[..., object]


def wrap(module: nn.Module, wrapper: Wrapper, method: str = "forward") -> None:
    """Wraps `method` once. The module's class, attributes and signature stay as they are."""
    wrappers = module.__dict__.setdefault("_seqsync_wrappers", [])
    if (wrapper, method) in wrappers:
        return
    wrappers.append((wrapper, method))
    if method == "forward":
        follow_class(module)
    setattr(module, method, wrapped(module, wrapper, method))


def wrapped(module: nn.Module, wrapper: Wrapper, method: str = "forward") -> Method:
    """Returns `method` inside `wrapper`, as a partial, since a closure would not pickle."""
    inner = getattr(module, method)
    outer = functools.partial(run, wrapper, module, inner)
    return functools.update_wrapper(outer, inner, _COPIED, updated=())


def follow_class(module: nn.Module) -> None:
    """Precedes the wrapping of `forward`, which would otherwise hide later patches of the class."""
    if "forward" not in vars(module) and inspect.ismethod(module.forward):
        forward = functools.partial(class_forward, module)
        module.forward = functools.update_wrapper(forward, module.forward, _COPIED, updated=())


@functools.partial(uncompiled, recursive=False)
def class_forward(module: nn.Module, /, *args: object, **kwargs: object) -> object:
    """Calls the `forward` that the module's class has now."""
    return type(module).forward(module, *args, **kwargs)


def is_wrapped(module: nn.Module, wrapper: Wrapper) -> bool:
    """Returns whether `wrapper` is the outermost wrapper of `forward`."""
    bound_arguments: Args = getattr(module.forward, "args", ())
    return bound_arguments[:1] == (wrapper,)


@functools.partial(uncompiled, recursive=False)
def run(
    wrapper: Wrapper, module: nn.Module, inner: Method, /, *args: object, **kwargs: object
) -> object:
    """Calls `inner` whenever `wrapper` yields, and returns what `wrapper` returns."""
    wrapping = _start(wrapper, module, args, kwargs)
    try:
        is_done, value = _resume(wrapping.send, [None])
        while not is_done:
            inner_args, inner_kwargs = value
            try:
                result = [inner(*inner_args, **inner_kwargs)]
            except BaseException as error:
                is_done, value = _resume(wrapping.throw, [error])
            else:
                is_done, value = _resume(wrapping.send, result)
    except Exception as error:
        tracebacks.shorten(error)
        raise
    return value


@uncompiled
def _start(wrapper: Wrapper, module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    return wrapper(module, args, kwargs)


@uncompiled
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


@contextlib.contextmanager
def patched(target: object, name: str, value: object) -> Iterator[None]:
    """Sets an attribute of `target` itself for the duration of the block."""
    attributes = vars(target)
    previous = {name: attributes[name]} if name in attributes else {}
    attributes[name] = value
    try:
        yield
    finally:
        del attributes[name]
        attributes.update(previous)
