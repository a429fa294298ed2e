"""Surrounds the model's code, in a split call and in the recomputation of a checkpoint."""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from torch import nn

from seqsync._patching import patched
from seqsync.errors import warn
from seqsync.torch._internals import compat, tree
from seqsync.torch._models import adapter, wrap
from seqsync.torch._models.layers import fast_paths
from seqsync.torch._sharded.call import Scope, SplitCall, running
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._single import flex
from seqsync.torch._single.operators import SplittingMode

# Each gets a module, its own method and the arguments.
_Forwards = list[tuple[weakref.ref[nn.Module], Callable[..., Any]]]

_forwards: weakref.WeakKeyDictionary[SplitCall, _Forwards] = weakref.WeakKeyDictionary()


def find_forwards(call: SplitCall, model: nn.Module) -> None:
    """Finds the parts of `model` that their operators alone would not split, or not exactly."""
    modules = list(tree.modules(model))
    families = set(map(adapter.family_of, modules))
    found = [(x, family.plain_forward(x)) for family in families for x in modules]
    # A function mode turns the fast paths of PyTorch's layers off, which have other values.
    fast = filter(fast_paths.may_take_fast_path, fast_paths.layers_of(model))
    found += [(x, functools.partial(wrap.run, fast_paths.as_in_one_process)) for x in fast]
    _forwards[call] = [(weakref.ref(x), forward) for x, forward in found if forward]


def _replace_forwards(stack: contextlib.ExitStack, call: SplitCall) -> None:
    for reference, forward in _forwards.get(call, ()):
        if (module := reference()) is not None:
            if "forward" not in vars(module):
                stack.callback(vars(module).pop, "forward")
                wrap.follow_class(module)
            replacement = functools.partial(forward, module, module.forward)
            functools.update_wrapper(replacement, module.forward, (), ())
            stack.enter_context(patched(module, "forward", replacement))


@contextlib.contextmanager
def inside(call: SplitCall | None, scope: Scope | None = None) -> Iterator[None]:
    """A helper cannot get a compiled graph, so compiled layers run without their compiler."""
    with contextlib.ExitStack() as stack:
        if call and SplittingMode not in map(type, compat.function_modes()):
            stack.enter_context(SplittingMode())
        if call:
            stack.enter_context(compat.without_compiler())
            stack.enter_context(flex.taking_over())
        if call and call is not running.call:
            _replace_forwards(stack, call)
        stack.enter_context(patched(running, "is_agreed", False))
        stack.enter_context(entered(call, scope))
        yield


def warn_of_compiled(name: str) -> None:
    warn(
        f"the compiled layers of {name} run uncompiled while it is split, since helpers run single "
        "operators; they run compiled in calls of up to SEQSYNC_SPLIT_ABOVE tokens",
        key=("compiled layers", name),
    )
