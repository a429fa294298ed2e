"""Pickles a model for a helper, with the script's own code and the variables that this names.

A library's classes and functions travel by name. Those of the script travel by value, into empty
modules with the names of its files. So loading runs no code of the script. An object that belongs
to the script's process, such as its optimizer or an open file, becomes a `Missing`.

The pickle has no values of large tensors. `Dump.storages` lists those for the group's transport.
"""

from __future__ import annotations

import builtins
import concurrent.futures
import contextlib
import contextvars
import enum
import functools
import importlib
import io
import marshal
import pickle
import pkgutil
import sys
import threading
import types
import weakref
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import cloudpickle
import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from seqsync._script_files import is_of_library
from seqsync.torch._internals import compat
from seqsync.torch._split.calls import pickling
from seqsync.torch._split.state import outlets, script_code
from seqsync.torch._split.state.reach import referent_of
from seqsync.torch._transport.parts import is_wrapper

Variable = tuple[dict[str, Any], str, object]  # the global variables of a file, a name and a value

_INLINE_BYTES = (
    1 << 16
)  # of a storage in host memory. A random generator reads its own as it loads.
_RECURSION_LIMIT = 10_000  # Offloading links each layer to the next one.
# Python would run these methods of the script as it loads a class or frees an object.
_IMPLICIT_METHODS = "__del__", "__init_subclass__"
_OF_METACLASS = "__new__", "__init__", "__prepare__"
_LOADING_METHODS = "__reduce__", "__reduce_ex__", "__setstate__"
_IS_HEAP_TYPE = 1 << 9
_LOCKS = {type(threading.Lock()): "threading:Lock", type(threading.RLock()): "threading:RLock"}

_compiled = WeakIdKeyDictionary()  # the options of each result of `torch.compile`


def note_compiled(result: object, original: object, options: dict[str, Any]) -> None:
    if result is not original:
        _compiled[result] = options


class Missing:
    """Stands for an object that stays in the script's process. A turn that uses it fails."""

    def __init__(self, kind: str) -> None:
        self._kind = kind

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"the script's {vars(self).get('_kind')} cannot be sent to a helper")

    def __reduce__(self) -> Any:
        raise TypeError(f"the script's {self._kind} cannot be sent")


class Dump(NamedTuple):
    data: bytes
    storages: list[Tensor]  # of bytes


class Loaded(NamedTuple):
    value: Any
    storages: list[Tensor]  # which have no values yet
    variables: list[Variable]  # of the script; the caller puts them in place
    weakly_held: list[object]  # which the caller must keep alive, as the script does


def dump(value: object, used_modules: Collection[nn.Module]) -> Dump:
    """Pickles `value`. Any module other than the `used_modules` gets empty weights."""
    file = io.BytesIO()
    pickler = _Pickler(file, used_modules)
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(max(limit, _RECURSION_LIMIT))
    try:
        pickler.dump(value)
        while variables := list(pickler.further_variables()):  # whose values may name others
            pickler.dump(variables)
        pickler.dump([])
        pickler.dump(pickler.weakly_held)
    finally:
        sys.setrecursionlimit(limit)
    return Dump(file.getvalue(), list(pickler.storages.values()))


def load(data: bytes) -> Loaded:
    unpickler = _Unpickler(data)
    value = unpickler.load()
    variables = [x for batch in iter(unpickler.load, []) for x in batch]
    return Loaded(value, list(unpickler.storages.values()), variables, unpickler.load())


def is_of_script(function: types.FunctionType) -> bool:
    return not is_of_library(function.__globals__.get("__name__"))


class _Namespace:
    """Stands for the global variables of one file, and collects the names that the copy needs."""

    def __init__(self, variables: dict[str, Any]) -> None:
        self.variables = variables
        module = sys.modules.get(str(variables.get("__name__")))
        self.module = module if getattr(module, "__dict__", None) is variables else None
        self.is_sent = not (self.module and is_of_library(variables["__name__"]))
        self.is_referred_to = False  # as a module, whose attributes any code may name
        self.wanted: set[str] = set()
        self.done: set[str] = set()

    def __reduce__(self) -> Any:
        name = self.variables.get("__name__")
        if self.module is None:
            return dict, ({"__name__": name},)
        return _variables_of, (name, _paths_of(self.module) if self.is_sent else None)


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, file: io.BytesIO, used_modules: Collection[nn.Module]) -> None:
        super().__init__(file)
        self.storages: dict[int, Tensor] = {}
        self.weakly_held: list[object] = []
        self._raw: list[Tensor] = []  # which keep a storage's key from being used again
        self._used = {id(vars(x)) for x in used_modules}
        self._used_weights = {id(p) for x in used_modules for p in compat.parameters_of(x).values()}
        self._unused_weights: set[int] = set()
        self._modules: dict[int, nn.Module] = {}  # by the id of their attributes
        self._namespaces: dict[int, _Namespace] = {}
        self._attributes: set[str] = set()  # that the script's code names, also in its imports

    # The script's variables

    def _namespace(self, variables: dict[str, Any]) -> _Namespace:
        if id(variables) not in self._namespaces:
            self._namespaces[id(variables)] = _Namespace(variables)
        return self._namespaces[id(variables)]

    def _keep_name(self, x: Any) -> None:
        """Lets the pickles of a turn find a class or a function of the script by its name."""
        if module := sys.modules.get(str(x.__module__)):
            self._namespace(vars(module)).wanted.add(x.__qualname__.partition(".")[0])

    def further_variables(self) -> Iterator[tuple[_Namespace, str, object]]:
        """Yields those that the code so far names, and that have not been yielded yet."""
        for name, module in list(sys.modules.items()):  # which a function may import as it runs
            is_named = name.rpartition(".")[2] in self._attributes
            if is_named and type(module) is types.ModuleType and not is_of_library(name):
                self._namespace(vars(module)).is_referred_to = True
        for each in [x for x in self._namespaces.values() if x.is_sent]:
            names = (
                each.wanted | {"__name__"} | (self._attributes if each.is_referred_to else set())
            )
            new = sorted(names.intersection(each.variables) - each.done - {"__builtins__"})
            each.done.update(new)
            yield from ((each, name, each.variables[name]) for name in new)

    # Tensors

    def persistent_id(self, x: Any) -> object:
        if type(x) not in (torch.TypedStorage, torch.UntypedStorage):
            return None
        key, raw = compat.bytes_of_storage(x)
        self._raw.append(raw)
        is_inline = raw.is_cpu and len(raw) <= _INLINE_BYTES
        if not is_inline:
            self.storages.setdefault(key, raw)
        is_pinned = torch.cuda.is_initialized() and raw.is_pinned()
        values = bytes(raw.clone().numpy()) if is_inline else None
        return key, len(raw), raw.device, is_pinned, getattr(x, "dtype", torch.uint8), values

    def _weight(self, p: Any) -> Any:
        """PyTorch's own pickle would lose a subclass, such as that of a quantized weight."""
        with compat.without_subclasses():
            data = p.detach().as_subclass(Tensor)
        if id(p) in self._unused_weights:
            return _new_weight, (nn.Parameter, data.new_empty(0), False)
        attributes = pickling.without_marks(vars(p))
        return _with_attributes(_new_weight, (type(p), data, p.requires_grad), attributes)

    # All other objects

    def reducer_override(self, x: Any) -> Any:
        kind = type(x)
        if kind in (weakref.ref, weakref.WeakMethod, *weakref.ProxyTypes):
            return self._weak_reference(x)
        if callable(x) and x in _compiled:
            return _compile, (compat.before_compiler(x), _compiled[x])
        if kind is types.FunctionType:
            return self._function(x)
        if issubclass(kind, type):
            return self._class(x)
        if issubclass(kind, types.ModuleType):
            return self._python_module(x)
        if issubclass(kind, nn.Module) and not isinstance(x, torch.jit.ScriptModule):
            return self._module(x)
        if nn.Parameter in kind.__mro__ and not (is_wrapper(x) or nn.parameter.is_lazy(x)):
            return self._weight(x)
        if kind is _Namespace or issubclass(kind, Tensor):
            return NotImplemented
        return _of_callable(x) or _of_process(x) or self._object(x)

    def _weak_reference(self, weak: Any) -> Any:
        target = referent_of(weak)
        self.weakly_held.append(target)
        new = weakref.proxy if type(weak) in weakref.ProxyTypes else type(weak)
        return (weakref.ref, (set(),)) if target is None else (new, (target,))

    def _function(self, function: types.FunctionType) -> Any:
        if not is_of_script(function) and _has_public_name(function):
            return NotImplemented
        if original := compat.before_disabling(function):
            return torch.compiler.disable, (original,)
        namespace = self._namespace(function.__globals__)
        if namespace.is_sent:
            namespace.wanted |= script_code.names_in(function.__code__).variables
            self._attributes.update(_all_names(function.__code__))
        self._keep_name(function)
        names = (
            "__defaults__",
            "__kwdefaults__",
            "__module__",
            "__qualname__",
            "__doc__",
            "__dict__",
        )
        state = {name: getattr(function, name) for name in names}
        with contextlib.suppress(NameError):  # Python 3.14 evaluates them only now.
            state["__annotations__"] = function.__annotations__
        arguments = function.__code__, namespace, function.__name__, function.__closure__
        return _new_function, arguments, state, None, None, _set_attributes

    def _class(self, kind: type) -> Any:
        is_native = any(type(x) is types.MethodDescriptorType for x in vars(kind).values())
        if is_native and kind.__flags__ & _IS_HEAP_TYPE and not _has_public_name(kind):
            return Missing, (kind.__name__,)
        module = sys.modules.get(kind.__module__)
        if module is None or is_of_library(kind.__module__) or not kind.__flags__ & _IS_HEAP_TYPE:
            return _with_qualified_name(kind, super().reducer_override(kind))
        self._keep_name(kind)
        was_registered = kind.__module__ in cloudpickle.list_registry_pickle_by_value()
        cloudpickle.register_pickle_by_value(module)
        try:
            _, _, (members, _), *_ = reduced = super().reducer_override(kind)
        finally:
            if not was_registered:
                cloudpickle.unregister_pickle_by_value(module)
        for name in *_IMPLICIT_METHODS, *(_OF_METACLASS if issubclass(kind, type) else ()):
            members.pop(name, None)
        return _with_qualified_name(kind, reduced)

    def _python_module(self, module: types.ModuleType) -> Any:
        name = module.__name__
        if is_of_library(name):
            is_imported = sys.modules.get(name) is module  # unlike `torch.ops.aten`
            return (importlib.import_module if is_imported else pkgutil.resolve_name), (name,)
        self._namespace(vars(module)).is_referred_to = True
        return _empty_module, (name, _paths_of(module))

    def _module(self, module: nn.Module) -> Any:
        """It goes around `__getstate__`, which may refuse, or drop the results of `compile`."""
        first = self._modules.setdefault(id(vars(module)), module)
        if first is not module:  # They are twins.
            return _same, (first,)
        if id(vars(module)) not in self._used:
            weights = set(map(id, compat.parameters_of(module).values()))
            self._unused_weights |= weights - self._used_weights
        attributes = pickling.plain_attributes(module, vars(module))
        return _with_attributes(object.__new__, (type(module),), attributes)

    def _object(self, x: Any) -> Any:
        kind = type(x)
        missing = Missing, (kind.__name__,)
        of_script = [base for base in kind.__mro__ if not is_of_library(base.__module__)]
        if outlets.is_of_process(kind):
            return missing
        if issubclass(kind, enum.Enum):
            return NotImplemented
        if (of_script or kind.__name__ == "ConvertOutputsToFp32") and _has_only_a_dict(kind):
            return _with_attributes(object.__new__, (kind,), vars(x))
        if any(name in vars(base) for base in of_script for name in _LOADING_METHODS):
            return missing
        try:
            reduce = self.dispatch_table.get(kind)
            return reduce(x) if reduce else x.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        except Exception:  # A class may raise anything to refuse a pickle.
            return missing


def _with_qualified_name(kind: type, reduced: Any) -> Any:
    """cloudpickle drops that of a class which it sends by value, but the ranks compare it."""
    match reduced:
        case (_, _, (dict(members), _), *_):
            members["__qualname__"] = kind.__qualname__
    return reduced


def _paths_of(module: types.ModuleType) -> dict[str, object]:
    return {key: x for key in ("__file__", "__package__") if (x := vars(module).get(key))}


def _all_names(code: types.CodeType) -> Iterator[str]:
    yield from (part for name in code.co_names for part in name.split("."))
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            yield from _all_names(inner)


def _has_public_name(x: Any) -> bool:
    """Returns whether a library has `x` under its name."""
    module = sys.modules.get(str(x.__module__))
    path = x.__qualname__.split(".")
    found = functools.reduce(lambda owner, name: getattr(owner, name, None), path, module)
    return found is x and is_of_library(x.__module__)


def _has_only_a_dict(kind: type) -> bool:
    """Returns whether the objects of `kind` have no slots, and no data in native code."""
    has_slots = any(vars(base).get("__slots__") for base in kind.__mro__)
    constructors = (vars(base).get("__new__") for base in kind.__mro__[:-1])
    is_native = any(isinstance(x, types.BuiltinFunctionType) for x in constructors)
    return bool(kind.__dictoffset__) and not (has_slots or is_native)


def _of_callable(x: Any) -> Any:
    """Reduces the parts and the wrappers of functions, or returns None."""
    kind = type(x)
    if kind is types.CodeType:  # cloudpickle would drop the name of its file
        return marshal.loads, (marshal.dumps(x),)
    if kind is types.CellType:  # Its contents come later, since they may be its own function.
        try:
            return _new_cell, (), {"cell_contents": x.cell_contents}, None, None, _set_attributes
        except ValueError:
            return _new_cell, ()
    if issubclass(kind, functools.partial) and pickling.is_wrapper(x):  # which the script has kept
        return _same, (pickling.unwrapped_value(x),)
    if kind.__name__ == "_lru_cache_wrapper" and not _has_public_name(x):
        return _cached, (x.__wrapped__, x.cache_parameters())
    if kind.__module__.startswith("triton.") and kind.__name__.endswith("Function"):
        return _triton_kernel, (x.fn,)
    if name := compat.name_of_operator(x):
        return pkgutil.resolve_name, (name,)
    return None


def _of_process(x: Any) -> Any:
    """Has a helper make its own streams, threads and locks, as for a block swapper."""
    kind = type(x)
    if kind in (torch.cuda.Stream, torch.Stream) and x.device.type == "cuda":
        is_default = x.stream_id == torch.cuda.default_stream().stream_id
        return (torch.cuda.default_stream if is_default else torch.cuda.Stream), ()
    if kind in (torch.cuda.Event, torch.Event):
        return kind, ()
    if kind is concurrent.futures.ThreadPoolExecutor:
        return kind, (vars(x).get("_max_workers"),)
    if kind is concurrent.futures.Future and x.done() and not (x.cancelled() or x.exception()):
        return _finished, (x.result(),)
    if kind is threading.local:
        return kind, (), vars(x), None, None, _set_attributes
    if kind is contextvars.ContextVar:
        return _context_variable, (x.name, x.get(None))
    if issubclass(kind, io.IOBase) and kind not in (io.StringIO, io.BytesIO):
        is_standard = x is sys.stdout or x is sys.stderr
        return (getattr, (sys, "stderr")) if is_standard else (Missing, ("file",))
    return (_lock, (_LOCKS[kind],)) if kind in _LOCKS else None


def _with_attributes(new: Callable[..., object], args: tuple[object, ...], state: object) -> Any:
    return new, args, state, None, None, _fill_dict


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes) -> None:
        super().__init__(io.BytesIO(data))
        self.storages: dict[int, Tensor] = {}
        self._inline: dict[int, Tensor] = {}

    def persistent_load(self, description: Any) -> object:
        key, nbytes, device, is_pinned, dtype, values = description
        table = self.storages if values is None else self._inline
        if key not in table:
            table[key] = torch.empty(nbytes, dtype=torch.uint8, device=device, pin_memory=is_pinned)
            if values:
                table[key].copy_(torch.frombuffer(bytearray(values), dtype=torch.uint8))
        return compat.typed_storage(table[key], dtype)


# A helper calls the rest as it loads.


def _empty_module(name: str, paths: dict[str, object]) -> types.ModuleType:
    """Returns the module that stands for a file of the script."""
    if name not in sys.modules:
        sys.modules[name] = types.ModuleType(name)
        vars(sys.modules[name])["__path__"] = []
        parent, _, child = name.rpartition(".")
        if parent:
            vars(_empty_module(parent, {})).setdefault(child, sys.modules[name])
    vars(sys.modules[name]).update(paths)
    return sys.modules[name]


def _variables_of(name: str, paths: dict[str, object] | None) -> dict[str, Any]:
    """Returns those of a library's module, or with `paths` those of a file of the script."""
    return vars(importlib.import_module(name) if paths is None else _empty_module(name, paths))


def _new_function(
    code: types.CodeType, variables: dict[str, Any], name: str, cells: Any
) -> types.FunctionType:
    variables.setdefault("__builtins__", builtins)  # Native code looks there before an import.
    return types.FunctionType(code, variables, name, None, cells)


def _new_cell() -> types.CellType:
    return types.CellType()


def _new_weight(kind: type[Tensor], data: Tensor, requires_grad: bool) -> Tensor:
    return compat.as_subclass(data, kind, requires_grad)


def _set_attributes(x: object, attributes: dict[str, object]) -> None:
    for name, value in attributes.items():
        setattr(x, name, value)


def _fill_dict(x: object, attributes: dict[str, object]) -> None:
    object.__getattribute__(x, "__dict__").update(attributes)


def _same(x: object) -> object:
    return x


def _compile(original: Any, options: dict[str, Any]) -> object:
    return torch.compile(original, **options)


def _cached(function: Callable[..., object], options: dict[str, Any]) -> object:
    return functools.lru_cache(**options)(function)


def _triton_kernel(function: Callable[..., object]) -> object:
    return importlib.import_module("triton").jit(function)


def _lock(name: str) -> object:
    return pkgutil.resolve_name(name)()


def _context_variable(name: str, value: object) -> object:
    return contextvars.ContextVar(name, default=value)


def _finished(result: object) -> object:
    future: concurrent.futures.Future[object] = concurrent.futures.Future()
    future.set_result(result)
    return future
