"""Has the names under which pickles store seqsync's own objects. Scripts need none of them.

Pickle names a function or a class by the module that defines it, so no such module could move.
Each of them therefore gets a name here, which every later release keeps:

    @pickles.named("enter")  # A pickle says `seqsync.torch.pickles.enter`.
    def enter(module, args, kwargs): ...

A loaded model thus has its wrappers exactly where the script has left them, also inside the
script's own wrappers and attributes.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T", bound=Callable[..., object])

# The names whose modules `import seqsync.torch` does not load, since few scripts need them
_LATE = {
    "_models.no_cache": "NoCache",
    "_models.transformers.family": "alibi_forward as_one_window layer on_parts rotary",
    "_split.calls.entry": "PlainRunContext TurnAdapter UnaskedCache "
    "enter_call enter_ddp enter_forward enter_generate",
}


def named(name: str) -> Callable[[T], T]:
    """Returns a decorator that makes a function or a class this module's `name`."""

    def rename(value: T) -> T:
        value.__module__ = __name__
        value.__qualname__ = name
        globals()[name] = value
        return value

    return rename


def __getattr__(name: str) -> object:
    for module, names in _LATE.items():
        if name in names.split():
            importlib.import_module(f"seqsync.torch.{module}")
            return globals()[name]
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
