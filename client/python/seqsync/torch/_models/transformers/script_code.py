"""Finds the script's code in a transformers model: its hooks, patches and own modules.

Such code may mix tokens, keep tensors or change state, so no shortcut applies to it. It can be
several calls away from the function that a shortcut replaces:

    modeling_llama.repeat_kv = my_repeat
    in_functions(modeling_llama.eager_attention_forward)    # "my_repeat at train.py:12"

So the search follows wrappers, closures, and the global names in the source of model code.
Before a shortcut, an edit of transformers' own files counts as the script's code too.
"""

from __future__ import annotations

import functools
import itertools
import sys
from collections.abc import Iterator, Mapping, Sequence, Set
from types import FunctionType, MethodType, ModuleType
from typing import NamedTuple

from torch import nn
from transformers import GenerationMixin, PreTrainedModel

from seqsync import _packages
from seqsync.torch._core.containers import closure_values
from seqsync.torch._internals import compat, tree
from seqsync.torch._models.call.hooks import is_of_script
from seqsync.torch._models.transformers import sources
from seqsync.torch._sharded.call import SplitCall

_LIBRARIES = _packages.KNOWN_FUNCTIONS | (sys.stdlib_module_names - {"unittest"})
# In these modules, the search also follows the global functions that a function names.
_MODEL_CODE = (
    "torch.nn.modules.activation",
    "torch.nn.modules.dropout",
    "torch.nn.modules.linear",
    "torch.nn.modules.normalization",
    "torch.nn.modules.sparse",
    "transformers.activations",
    "transformers.integrations.flash_attention",
    "transformers.integrations.flex_attention",
    "transformers.integrations.moe",
    "transformers.integrations.sdpa_attention",
    "transformers.loss.",
    "transformers.masking_utils",
    "transformers.models.",
)
# Its global variables also hold the kernels, so the search follows only the functions it defines.
_FLASH_CODE = "transformers.modeling_flash_attention_utils"
_FLASH_LOADER = "lazy_import_flash_attention"  # which only chooses the kernel
_BASES = {*PreTrainedModel.__mro__, *GenerationMixin.__mro__}
_OUTSIDE_FORWARD = {"__init__", "_init_weights", "reset_parameters", "extra_repr", "generate"}
# The module and the name of each table of functions, and the option that chooses from it.
_REGISTRIES = (
    ("transformers.modeling_utils", "ALL_ATTENTION_FUNCTIONS", "_attn_implementation"),
    ("transformers.masking_utils", "ALL_MASK_ATTENTION_FUNCTIONS", "_attn_implementation"),
    ("transformers.integrations.moe", "ALL_EXPERTS_FUNCTIONS", "_experts_implementation"),
)


class _Binding(NamedTuple):
    """The value that a name had in a Python module or a class when a search read it."""

    namespace: Mapping[str, object]
    name: str
    value: object


class _Search:
    """One walk through all that some functions are, wrap or call."""

    def __init__(self, functions: Sequence[object], finds_edits: bool = False) -> None:
        self._finds_edits = finds_edits
        self._bindings: list[_Binding] = []
        self._seen: dict[int, object] = {}  # keeps the objects alive, so that their ids stay unique
        self.found = self._walk(list(functions))  # the name of the script's code, if there is any

    def is_current(self) -> bool:
        """Returns whether all names that the walk has followed still have the same values."""
        for namespace, name, value in self._bindings:
            if namespace.get(name) is not value:
                return False
        return True

    def _walk(self, pending: list[object]) -> str | None:
        while pending:
            function = pending.pop()
            if not callable(function) or id(function) in self._seen:
                continue
            self._seen[id(function)] = function
            if isinstance(function, functools.partial):
                pending += [function.func, *function.args, *function.keywords.values()]
            elif isinstance(function, MethodType | staticmethod):
                pending.append(function.__func__)
            elif isinstance(function, FunctionType):
                home = sources.home(function)
                if not _is_library(home) or self._is_edited(function, home):
                    code = function.__code__
                    return f"{code.co_name} at {code.co_filename}:{code.co_firstlineno}"
                pending += closure_of(function)
                if home.startswith(_MODEL_CODE) or home == _FLASH_CODE:
                    pending += self._read_globals(function, only_own=home == _FLASH_CODE)
            elif not isinstance(function, type | nn.Module):
                if not _is_library(type(function).__module__):
                    return type(function).__name__
                pending.append(getattr(function, "__dict__", {}).get("__wrapped__"))
        return None

    def _is_edited(self, function: FunctionType, home: str) -> bool:
        if not self._finds_edits or not home.startswith("transformers."):
            return False
        if function.__code__.co_name == "<lambda>":  # a part of the function that has made it
            return False
        return home.startswith((*_MODEL_CODE, _FLASH_CODE)) and not sources.is_released(function)

    def _read_globals(self, function: FunctionType, only_own: bool) -> Iterator[object]:
        """Yields the present values of the global names in `function`, such as `F.softmax`."""
        definition = sources.definition_of(function)
        if definition is None:
            return
        file = function.__code__.co_filename
        for *path, name in definition.references:
            if only_own and (path or name == _FLASH_LOADER or not sources.defines(file, name)):
                continue
            namespace = _namespace(function, path) if path else function.__globals__
            if namespace is None:
                continue
            value = namespace.get(name)
            self._bindings.append(_Binding(namespace, name, value))
            if value is not None:
                yield value


def _namespace(function: FunctionType, path: list[str]) -> Mapping[str, object] | None:
    """Returns the attributes of the Python module or class that `path` names in `function`."""
    namespace: Mapping[str, object] = function.__globals__
    for name in path:
        value = namespace.get(name)
        if not isinstance(value, ModuleType | type):
            return None
        namespace = vars(value)
    return namespace


def in_functions(*functions: object) -> str | None:
    """Returns the name of the script's code that `functions` are, wrap or call, if there is any."""
    return _Search(functions).found


def in_replaced(*functions: object) -> str | None:
    """Does the same for functions that a shortcut replaces, and so also finds edited sources."""
    return _Search(functions, finds_edits=True).found


def in_shared_functions(call: SplitCall, *functions: object) -> str | None:
    """Does the same for functions that many layers share, with one search for each split call.

    The script may patch a function between two layers, so each use checks that the search holds.
    """

    def search_once() -> _Search | None:
        search = _Search(functions, finds_edits=True)
        # The call must not keep the script's code, which may hold tensors of the call's graph.
        return None if search.found else search

    clean = call.memo(("script code", *map(id, functions)), search_once)
    if clean is not None and clean.is_current():
        return None
    return in_replaced(*functions)


def in_forward(call: SplitCall, module: nn.Module, *children: nn.Module) -> str | None:
    """Returns the script's code in the forward method of the class of `module` or in `children`."""
    shared = _methods([module, *children])
    shared += _registered(vars(module).get("config"), "_experts_implementation")
    if found := in_shared_functions(call, *shared):
        return found
    # The `forward` attribute of `module` is the wrapper that asks.
    attributes = _attributes(module, ignored=_OUTSIDE_FORWARD | {"forward"})
    for child in children:
        attributes += _attributes(child)
    return in_functions(*attributes)


def in_model(model: nn.Module) -> str | None:
    """Returns the script's code in all that `model.forward` runs, if there is any."""
    modules = list(tree.modules(model))
    functions = _methods(modules)
    for module in modules:
        functions += _attributes(module)
    hooks = [hook for table in compat.hook_tables(None).values() for hook in table.values()]
    for module in modules:
        if module is not model:  # whose hooks run outside of its forward method
            hooks += compat.hooks_of(module)
        if isinstance(module, PreTrainedModel):
            functions += _registered(module.config, "_attn_implementation")
            functions += _registered(module.config, "_experts_implementation")
    losses = sys.modules["transformers.loss.loss_utils"].LOSS_MAPPING
    loss_type = getattr(model, "loss_type", None) or "ForCausalLM"
    functions.append(losses.get(loss_type))
    if found := in_functions(*functions, *hooks):
        return found
    # A hook of the script may also be a module, or a function of a library.
    return next((f"a hook of type {type(x).__name__}" for x in hooks if is_of_script(x)), None)


def closure_of(function: FunctionType) -> Iterator[object]:
    """Yields the values that `function` has captured, with tuples and lists unpacked."""
    for value in closure_values(function):
        if isinstance(value, tuple | list):
            yield from value
        else:
            yield value


def callables_of(owner: object) -> dict[str, object]:
    """Returns the callable attributes that an instance or a class has itself, by name."""
    attributes = vars(owner)
    # This runs for most modules in every step, so the loop is left to itertools.
    return dict(itertools.compress(attributes.items(), map(callable, attributes.values())))


def _is_library(module_name: str) -> bool:
    return _packages.package_of(module_name) in _LIBRARIES


def _attributes(owner: object, ignored: Set[str] = _OUTSIDE_FORWARD) -> list[object]:
    """Returns the attributes of an instance or a class that a forward pass may call."""
    return [value for name, value in callables_of(owner).items() if name not in ignored]


def _methods(modules: list[nn.Module]) -> list[object]:
    """Returns the methods of the classes of `modules`, without those that all models inherit."""
    methods = []
    for cls in dict.fromkeys(map(type, modules)):
        for base in cls.__mro__:
            if base not in _BASES:
                methods += _attributes(base)
    return methods


def _registered(config: object, option: str) -> Iterator[object]:
    """Yields the functions that an option of `config` chooses from the registries."""
    for module_name, table_name, table_option in _REGISTRIES:
        if table_option == option:
            table = getattr(sys.modules.get(module_name), table_name, {})
            yield table.get(getattr(config, option, None))
