"""Runs experts on local shards under SEQSYNC_SPLIT=single, whose helpers have no model.

Their operators would gather all tokens, in order to sort them. So the whole `forward` is one order,
as for a kernel. It brings the module's class by name, and its weights and options by value.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from torch import nn

from seqsync.torch._internals import compat
from seqsync.torch._models.transformers import tokenwise
from seqsync.torch._models.wrap import Method, run
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.tensor import Sharded

_SCALARS = bool, int, float, str, type(None)
_NEW_MODULE = nn.Module()

_Description = dict[str, Any]


def forward(module: nn.Module, original: Method, /, *args: Any, **kwargs: Any) -> Any:
    call = running.call
    leader = Sharded.leader
    if not (call and leader and args and type(args[0]) is Sharded):
        return original(*args, **kwargs)
    # A mode of the script would see no operator of the helpers.
    has_modes = any(not type(x).__module__.startswith("seqsync.") for x in compat.function_modes())
    if has_modes or not tokenwise.can_run_locally(call, module):
        return original(*args, **kwargs)

    def plain(_: _Description, /, *args: Any, **kwargs: Any) -> Any:
        return original(*args, **kwargs)

    arguments = _describe(module), *args
    return leader.run_kernel(_of_class, type(module), None, plain, arguments, kwargs)


def _describe(module: nn.Module) -> _Description:
    own = {name: x for name, x in vars(module).items() if name not in vars(_NEW_MODULE)}
    own.pop("forward", None)
    config = own.pop("config", None)
    options = {
        name: x for name, x in getattr(config, "__dict__", {}).items() if type(x) in _SCALARS
    }
    options["_experts_implementation"] = getattr(config, "_experts_implementation", None)
    return {
        "attributes": own | {"training": module.training},
        "options": options,
        "weights": dict(compat.parameters_of(module)),
        "buffers": dict(compat.buffers_of(module)),
        "children": {name: (type(x), _describe(x)) for name, x in module.named_children()},
    }


def _rebuild(kind: type[nn.Module], description: _Description) -> nn.Module:
    """Runs no constructor of `kind`, which would allocate its weights."""
    module = object.__new__(kind)
    nn.Module.__init__(module)
    vars(module).update(description["attributes"], config=SimpleNamespace(**description["options"]))
    compat.parameters_of(module).update(description["weights"])
    compat.buffers_of(module).update(description["buffers"])
    children = description["children"].items()
    compat.modules_of(module).update({name: _rebuild(*child) for name, child in children})
    return module


def _of_class(kind: type[nn.Module], _: None) -> Callable[..., Any]:
    return functools.partial(_on_all_ranks, kind)


def _on_all_ranks(
    kind: type[nn.Module], description: _Description, /, *args: Any, **kwargs: Any
) -> Any:
    module = _rebuild(kind, description)
    return run(tokenwise.on_shards, module, module.forward, *args, **kwargs)
