"""Wraps the forward method of a module in place."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Generator, Iterator
from typing import Any

from torch import nn

from seqsync.torch._compat import uncompiled
from seqsync.torch._models import tracebacks

_COPIED = "__module__", "__name__", "__qualname__", "__doc__"  # attributes, all of which pickle

Arguments = tuple[tuple[Any, ...], dict[str, Any]]

# A wrapper is a generator: it yields the arguments for the wrapped method, receives the method's
# result or exception, and returns the result or yields again. In this form torch.compile sees none
# of the wrapper's code and still compiles the method.
Wrapping = Generator[Arguments, Any, Any]
Wrapper = Callable[[nn.Module, tuple[Any, ...], dict[str, Any]], Wrapping]


def wrap(module: nn.Module, wrapper: Wrapper, method: str = "forward") -> None:
    """Leaves the module's class, attributes and signature as they are. Wraps only once."""
    wrappers = module.__dict__.setdefault("_seqsync_wrappers", [])
    if (wrapper, method) not in wrappers:
        wrappers.append((wrapper, method))
        if method == "forward":
            follow_class(module)
        setattr(module, method, wrapped(module, wrapper, method))


def wrapped(module: nn.Module, wrapper: Wrapper, method: str = "forward") -> Any:
    inner = getattr(module, method)
    outer = functools.partial(run, wrapper, module, inner)
    return functools.update_wrapper(outer, inner, _COPIED, updated=())


def follow_class(module: nn.Module) -> None:
    """Precedes the wrapping of `forward`, which would otherwise hide later patches of the class."""
    if "forward" not in vars(module) and inspect.ismethod(module.forward):
        forward = functools.partial(class_forward, module)
        module.forward = functools.update_wrapper(forward, module.forward, _COPIED, updated=())


@functools.partial(uncompiled, recursive=False)
def class_forward(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    return type(module).forward(module, *args, **kwargs)


def is_wrapped(module: nn.Module, wrapper: Wrapper) -> bool:
    """Whether `wrapper` is the outermost one of `forward`."""
    return getattr(module.forward, "args", (None,))[:1] == (wrapper,)


@functools.partial(uncompiled, recursive=False)
def run(wrapper: Wrapper, module: nn.Module, inner: Any, /, *args: Any, **kwargs: Any) -> Any:
    wrapping = _start(wrapper, module, args, kwargs)
    try:
        is_done, value = _resume(wrapping.send, [None])
        while not is_done:
            try:
                result = [inner(*value[0], **value[1])]
            except BaseException as error:
                is_done, value = _resume(wrapping.throw, [error])
            else:
                is_done, value = _resume(wrapping.send, result)
    except Exception as error:
        tracebacks.shorten(error)
        raise
    return value


@uncompiled
def _start(wrapper: Wrapper, module: nn.Module, args: Any, kwargs: Any) -> Wrapping:
    return wrapper(module, args, kwargs)


@uncompiled
def _resume(resume: Callable[[Any], Any], value: list[Any]) -> tuple[bool, Any]:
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
