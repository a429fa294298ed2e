"""Puts the functions of scope.py in the place of transformers' attention and mask functions."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable
from types import ModuleType

from transformers.masking_utils import ALL_MASK_ATTENTION_FUNCTIONS
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from seqsync import _patches
from seqsync.torch._models.transformers import attention
from seqsync.torch._sharded.operators import Function


def replace(
    stack: contextlib.ExitStack,
    python_modules: Iterable[ModuleType | None],
    attend: Function,
    build_mask: Function,
) -> None:
    """Replaces the known functions until `stack` closes.

    `attend` and `build_mask` get the kind of attention and the original function first.
    """
    kinds = {"eager": "eager"}
    for name, function in list(ALL_ATTENTION_FUNCTIONS.items()):
        if kind := attention.kind_of(function):
            kinds[name] = kind
            new = functools.partial(attend, kind, function)
            stack.enter_context(_patches.registry_entry(ALL_ATTENTION_FUNCTIONS, name, new))
    for name in kinds.keys() & ALL_MASK_ATTENTION_FUNCTIONS.keys():
        new = functools.partial(build_mask, kinds[name], ALL_MASK_ATTENTION_FUNCTIONS[name])
        stack.enter_context(_patches.registry_entry(ALL_MASK_ATTENTION_FUNCTIONS, name, new))
    for python_module in filter(None, python_modules):
        if function := vars(python_module).get("eager_attention_forward"):
            new = functools.partial(attend, "eager", function)
            stack.enter_context(_patches.eager_attention(python_module, new))
