"""Hands over the operations that one thread applies to a container, whatever name it uses.

The container gets a subclass of its class for a while. Unlike a proxy, it stays the same object
with the same contents, for all its aliases and for the other threads.
"""

from __future__ import annotations

import abc
import contextlib
import ctypes
import functools
import threading
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Container, Iterator
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from seqsync.torch._internals import compat

MUTABLE = list, dict, set, deque
BUILT_IN = frozenset({*MUTABLE, tuple, frozenset, OrderedDict, defaultdict})

# Python looks these up in the class, without `__getattribute__`.
_OPERATORS = """
    len iter reversed contains getitem setitem delitem setattr delattr repr copy hash
    eq ne lt le gt ge add iadd mul rmul imul or ror ior and rand iand sub rsub isub xor rxor ixor
""".split()
_CANDIDATES = 16  # so many leading entries may become a `_FirstTensor`
_CLASS_OFFSET = object.__basicsize__ - ctypes.sizeof(ctypes.c_void_p)  # of `PyObject.ob_type`


class Receiver(Protocol):
    """A receiver carries out the operations on one container."""

    def attribute(self, name: str) -> Any:
        """Returns what stands for a method or another attribute of the container."""

    def whole(self) -> Any:
        """Returns an ordinary container with all the entries."""


class _Intercepted(NamedTuple):
    receiver: Receiver
    kind: type
    first: Tensor | None  # see `_FirstTensor`


class _Thread(threading.local):
    def __init__(self) -> None:
        self.containers: dict[int, _Intercepted] = {}  # by id
        self.is_paused = False


_thread = _Thread()
_subclasses: dict[type, type] = {}  # they must outlive every use, so there is one for each class


def can_intercept(x: object) -> bool:
    """Returns whether `x` is a container whose class can get a subclass without side effects."""
    kind = type(x)
    if kind in BUILT_IN:
        return True
    if not issubclass(kind, MUTABLE) or type(kind) not in (type, abc.ABCMeta):
        return False
    bases = [vars(base) for base in kind.__mro__[:-1] if base not in BUILT_IN]
    return all("__module__" in base and "__init_subclass__" not in base for base in bases)


def kind_of(x: object) -> type:
    """Returns the class that `x` has outside a pass."""
    kind: type = vars(type(x)).get("_seqsync_kind", type(x))
    return kind


def begin(x: Any, receiver: Receiver, named: Container[int] = ()) -> None:
    """Hands this thread's operations on `x` to `receiver`. The caller keeps `x` until `end`.

    `named` has the ids of the tensors that the thread can also get in another way.
    """
    kind = type(x)
    if kind not in _subclasses:
        _subclasses[kind] = _subclass_of(kind)
    entries = x[:_CANDIDATES] if kind in (list, tuple) else ()
    first = next((y for y in entries if type(y) is Tensor and id(y) not in named), None)
    if first is not None:
        first.__class__ = _FirstTensor
    _thread.containers[id(x)] = _Intercepted(receiver, kind, first)
    _set_class(x, _subclasses[kind])


def end(x: object) -> None:
    """Gives `x` its own class again, unless it has that already."""
    if intercepted := _thread.containers.pop(id(x), None):
        _set_class(x, intercepted.kind)
        if intercepted.first is not None:
            intercepted.first.__class__ = Tensor


@contextlib.contextmanager
def paused() -> Iterator[None]:
    """Lets this thread see the containers' own contents, as other threads do."""
    was_paused, _thread.is_paused = _thread.is_paused, True
    try:
        yield
    finally:
        _thread.is_paused = was_paused


def receiver_of(x: object) -> Receiver | None:
    """Returns the receiver that gets this thread's operations on `x` at present."""
    intercepted = None if _thread.is_paused else _thread.containers.get(id(x))
    return intercepted.receiver if intercepted else None


def is_marked(x: object) -> bool:
    """Returns whether the intercepted list `x` has a `_FirstTensor`."""
    return _thread.containers[id(x)].first is not None


def _set_class(x: object, kind: type) -> None:
    """Does `x.__class__ = kind`, which Python refuses for the instances of a built-in class.

    It refuses since some of those are shared, as small integers are. The subclass adds no field, so
    the layouts are equal. An instance owns a reference to it, which the garbage collector counts.
    """
    present = type(x)
    if kind_of(x) not in BUILT_IN:
        vars(object)["__class__"].__set__(x, kind)
        return
    if kind not in BUILT_IN:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(kind))
    ctypes.c_void_p.from_address(id(x) + _CLASS_OFFSET).value = id(kind)
    if present not in BUILT_IN:
        ctypes.pythonapi.Py_DecRef(ctypes.py_object(present))


def _subclass_of(kind: Any) -> type:
    def get_attribute(x: Any, name: str) -> Any:
        if name == "__class__" and not compat.in_dynamo():
            return kind
        receiver = receiver_of(x)
        return receiver.attribute(name) if receiver else kind.__getattribute__(x, name)

    def add_to(x: Any, other: Any) -> Any:
        if isinstance(other, list):  # which adds by itself, and in place for `+=`
            _as_operand(x)
            return NotImplemented
        whole = _as_operand(x)
        return NotImplemented if whole is x else other + whole

    names = [f"__{name}__" for name in _OPERATORS]
    methods = {name: _operator(kind, name) for name in names if getattr(kind, name, None)}
    methods["__getattribute__"] = get_attribute
    methods["__new__"] = lambda _, *args, **kwargs: kind(*args, **kwargs)
    methods["__reduce_ex__"] = _reduced
    if kind in (list, tuple):
        methods["__radd__"] = add_to
    members = {name: compat.uncompiled(method) for name, method in methods.items()}
    return type(kind.__name__, (kind,), {**members, "__slots__": (), "_seqsync_kind": kind})


def _operator(kind: type, name: str) -> Callable[..., Any]:
    def operator(x: Any, *args: Any) -> Any:
        receiver = receiver_of(x)
        if receiver is None:
            return getattr(kind, name)(x, *args)
        operands = args if name == "__setitem__" else list(map(_as_operand, args))
        return receiver.attribute(name)(*operands)

    return operator


def _as_operand(x: object) -> Any:
    receiver = receiver_of(x)
    return receiver.whole() if receiver else x


def _reduced(x: Any, protocol: int) -> Any:
    """Tells `pickle` and `copy` how to rebuild `x` with its own class."""
    kind: Any = kind_of(x)
    if kind in (list, dict, tuple):
        return kind, (kind(x),)

    def own(part: object) -> object:
        return kind if part is _subclasses[kind] else part

    function, args, *rest = kind.__reduce_ex__(x, protocol)
    return own(function), tuple(map(own, args)), *rest


class _FirstTensor(Tensor):
    """Marks the first tensor of a list, since `torch.stack` asks the tensors and not the list."""

    @classmethod
    @compat.uncompiled
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        has_container = any(map(receiver_of, (*args, *kwargs.values())))
        named = {name: _as_operand(x) for name, x in kwargs.items()}
        call = functools.partial(func, *map(_as_operand, args), **named)
        if has_container:
            return call()
        if any(kind not in (cls, Tensor) for kind in types):
            return NotImplemented
        with compat.without_subclasses():
            return call()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.as_subclass(Tensor).__reduce_ex__(protocol)

    def __deepcopy__(self, memo: Any) -> Tensor:
        return self.detach().clone()


def as_plain(x: Tensor) -> Tensor:
    """Returns `x`, or an ordinary view of it while it marks a list."""
    return x.as_subclass(Tensor) if type(x) is _FirstTensor else x
