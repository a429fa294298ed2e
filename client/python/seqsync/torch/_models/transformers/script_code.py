"""Finds the script's code in a transformers model: its hooks, patches and own modules.

Such code may mix tokens, keep tensors or change state, so no shortcut applies to it.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterator
from types import FunctionType, MethodType, ModuleType

from torch import nn
from transformers import GenerationMixin, PreTrainedModel

from seqsync.torch import _compat
from seqsync.torch._models.transformers import sources

_LIBRARIES = {
    *"seqsync torch transformers accelerate peft trl deepspeed".split(),
    *"bitsandbytes torchao kernels liger_kernel numpy typing_extensions".split(),
    *(sys.stdlib_module_names - {"unittest"}),
}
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
_BASES = {*PreTrainedModel.__mro__, *GenerationMixin.__mro__}
_OUTSIDE_FORWARD = {"__init__", "_init_weights", "reset_parameters", "extra_repr", "generate"}
# The module and the name of each table of functions, and the option that chooses from it.
_REGISTRIES = (
    ("transformers.modeling_utils", "ALL_ATTENTION_FUNCTIONS", "_attn_implementation"),
    ("transformers.masking_utils", "ALL_MASK_ATTENTION_FUNCTIONS", "_attn_implementation"),
    ("transformers.integrations.moe", "ALL_EXPERTS_FUNCTIONS", "_experts_implementation"),
)


def in_functions(*functions: object) -> str | None:
    """The name of the script's code that `functions` are, wrap or call, if there is any."""
    pending = list(functions)
    seen: dict[int, object] = {}  # keeps the objects alive, so that their ids stay unique
    while pending:
        function = pending.pop()
        if id(function) in seen or not callable(function):
            continue
        seen[id(function)] = function
        if isinstance(function, functools.partial):
            pending += [function.func, *function.args, *function.keywords.values()]
        elif isinstance(function, MethodType | staticmethod):
            pending.append(function.__func__)
        elif isinstance(function, FunctionType):
            if not _is_library(sources.home(function)):
                code = function.__code__
                return f"{code.co_name} at {code.co_filename}:{code.co_firstlineno}"
            pending += closure_of(function)
            pending += _helpers(function)
        elif not isinstance(function, type | nn.Module):
            if not _is_library(type(function).__module__):
                return type(function).__name__
            pending.append(getattr(function, "__dict__", {}).get("__wrapped__"))
    return None


def in_forward(module: nn.Module, *children: nn.Module) -> str | None:
    """Likewise for the forward method of the class of `module`, and for all of `children`."""
    functions = [value for name, value in _attributes(module) if name != "forward"]
    functions += _methods(type(module))
    functions += _registered(vars(module).get("config"), "_experts_implementation")
    return in_functions(*functions, *_code_of(list(children)))


def in_model(model: nn.Module) -> str | None:
    """Likewise for all that `model.forward` runs. The model's own hooks run outside of it."""
    modules = list(model.modules())
    functions = list(_code_of(modules))
    for table in _compat.hook_tables(None).values():  # the hooks of every module
        functions += table.values()
    for module in modules:
        if module is not model:
            functions += _compat.hooks_of(module)
        if isinstance(module, PreTrainedModel):
            functions += _registered(module.config, "_attn_implementation")
            functions += _registered(module.config, "_experts_implementation")
    losses = sys.modules["transformers.loss.loss_utils"].LOSS_MAPPING
    functions.append(losses.get(getattr(model, "loss_type", None) or "ForCausalLM"))
    return in_functions(*functions)


def closure_of(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        try:
            value = cell.cell_contents
        except ValueError:  # the variable is not assigned
            continue
        yield from value if isinstance(value, tuple | list) else [value]


def _is_library(module_name: str) -> bool:
    return module_name.partition(".")[0] in _LIBRARIES


def _helpers(function: FunctionType) -> Iterator[object]:
    """The present values of the global names in `function`."""
    if not sources.home(function).startswith(_MODEL_CODE):
        return
    definition = sources.definition_of(function)
    for first, *attributes in definition.references if definition else ():
        value = function.__globals__.get(first)
        for name in attributes:
            value = vars(value).get(name) if isinstance(value, ModuleType | type) else None
        if value is not None:
            yield value


def _attributes(owner: object) -> Iterator[tuple[str, object]]:
    for name, value in vars(owner).items():
        if callable(value) and name not in _OUTSIDE_FORWARD:
            yield name, value


def _methods(kind: type) -> list[object]:
    return [value for base in kind.__mro__ if base not in _BASES for _, value in _attributes(base)]


def _code_of(modules: list[nn.Module]) -> Iterator[object]:
    for kind in dict.fromkeys(map(type, modules)):
        yield from _methods(kind)
    for module in modules:
        yield from (value for _, value in _attributes(module))


def _registered(config: object, option: str) -> Iterator[object]:
    for module_name, table_name, table_option in _REGISTRIES:
        if table_option == option:
            table = getattr(sys.modules.get(module_name), table_name, {})
            yield table.get(getattr(config, option, None))
