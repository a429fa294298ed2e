"""Finds the hooks that the script has put on a model, on this rank or on any other.

A hook that reads a sharded tensor needs the shards of all ranks. So during a call, every rank has
two hooks of seqsync wherever any rank has one of the script: one before it and one after it. They
begin and end a `ScriptHook`.

    rank 0:  begin, the hook of the script, end
    rank 1:  begin, end
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterable, Iterator
from types import FunctionType, MethodType
from typing import NamedTuple

from torch import nn
from torch.utils.hooks import RemovableHandle

from seqsync import _packages, _patches
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat, tree
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import SplitCall, is_bypassed, running
from seqsync.torch._sharded.lone_reads.script_hook import ScriptHook

# The Python modules that define the hooks which libraries install. Those hooks are on all ranks,
# and need no whole gradient. Any other function of a library is there because the script chose it,
# as `partial(torch.clamp, min=-1, max=1)` or `partial(clip_grad_norm_, max_norm=1)` on a parameter.
_PARAMETER_HOOK_SOURCES = (
    "deepspeed.runtime.bf16_optimizer",
    "deepspeed.runtime.zero.",
    "deepspeed.utils.nvtx",
    "peft.tuners.",
    "seqsync.torch._",
    "torch.distributed._tools.",
    "torch.nn.parallel.distributed",
    "transformers.optimization",
    "transformers.trainer",
)
_MODULE_HOOK_SOURCES = (
    *(f"{package}." for package in _packages.KNOWN_HOOKS),
    "torch.ao.",
    "torch.distributed.",
    "torch.export.",
    "torch.nn.modules.lazy",
    "torch.nn.parallel.distributed",
    "torch.nn.utils.prune",
    "torch.nn.utils.spectral_norm",
    "torch.nn.utils.weight_norm",
    "torch.utils.module_tracker",
)
# Their decorators, such as `torch.no_grad()` and `torch.compiler.disable`, may be around any hook.
_DECORATOR_SOURCES = "torch.", "contextlib"
_EVERY_MODULE = "*"


class _Place(NamedTuple):
    path: str  # of a module or a parameter
    kind: str  # "parameter", or a key of `compat.hook_tables`


Counts = dict[_Place, int]


class _Hooked(NamedTuple):
    module: nn.Module | None  # None for the hooks of every module
    kind: str
    is_common: bool  # all ranks have as many hooks there


def follow(call: SplitCall, counts: Counts, are_different: bool) -> None:
    """Prepares `call` for the hooks of all ranks. `counts` are this rank's. Collective."""
    model = call.context.module
    counts_by_rank = call.group.objects(counts) if are_different else [counts]
    hooked = []
    for place in sorted({place for counts in counts_by_rank for place in counts}):
        if place.kind == "parameter":
            call.hooked.add(id(model.get_parameter(place.path)))
            continue
        module = None if place.path == _EVERY_MODULE else model.get_submodule(place.path)
        is_common = len({counts.get(place) for counts in counts_by_rank}) == 1
        hooked.append(_Hooked(module, place.kind, is_common))
    call.has_hooks = bool(hooked)
    if hooked:
        call.surrounding_hooks = functools.partial(_surrounding, hooked)


def is_followed(module: nn.Module | None) -> bool:
    """Returns whether any rank has a forward hook of the script on `module`, during a call."""
    tables = compat.hook_tables(module)
    hooks = *tables["forward_pre"].values(), *tables["forward"].values()
    return any(isinstance(getattr(hook, "__self__", None), _Brackets) for hook in hooks)


def is_of_script(hook: object, sources: tuple[str, ...] = _MODULE_HOOK_SOURCES) -> bool:
    """Returns False only for the hooks that libraries install, which `sources` define."""
    if isinstance(hook, MethodType):
        return is_of_script(hook.__func__, sources)
    if isinstance(hook, functools.partial):
        return is_of_script(hook.func, sources)
    if not isinstance(hook, FunctionType):
        return isinstance(hook, nn.Module) or not type(hook).__module__.startswith(sources)
    source = str(hook.__globals__.get("__name__"))  # `functools.wraps` overwrites `__module__`
    wrapped = getattr(hook, "__wrapped__", None)
    if wrapped is not None and source.startswith(sources + _DECORATOR_SOURCES):
        return is_of_script(wrapped, sources)
    return not source.startswith(sources)


def any_of_script(hooks: Iterable[object], sources: tuple[str, ...]) -> bool:
    """Asks `is_of_script` once for all plain functions of a file, as each weight may have one."""
    by_file = {
        id(x.__globals__ if type(x) is FunctionType and "__wrapped__" not in vars(x) else x): x
        for x in hooks
    }
    return any(is_of_script(hook, sources) for hook in by_file.values())


def count_hooks(model: nn.Module, with_parameters: bool) -> Counts:
    """Returns the number of the script's hooks at each place where this rank has any."""
    counts = {}
    paths = functools.cache(lambda: {x: path for path, x in model.named_modules()})
    for module in None, *compat.with_hooks(tree.modules(model)):
        for kind, table in compat.hook_tables(module).items():
            if table and (count := sum(map(is_of_script, table.values()))):
                counts[_Place(_EVERY_MODULE if module is None else paths()[module], kind)] = count
    hooks = compat.hooks_of_weights(tree.all_parameters(model)) if with_parameters else []
    if any_of_script(hooks, _PARAMETER_HOOK_SOURCES):
        named = model.named_parameters()
        counts |= {_Place(path, "parameter"): 1 for path, p in named if _is_hooked(p)}
    return counts


def _is_hooked(parameter: nn.Parameter) -> bool:
    return any(is_of_script(hook, _PARAMETER_HOOK_SOURCES) for hook in compat.hooks_of(parameter))


@contextlib.contextmanager
def _surrounding(hooked: list[_Hooked]) -> Iterator[None]:
    """Puts the hooks of seqsync around those of the script, for the duration of a call."""
    previous = running.script_hook
    with contextlib.ExitStack() as handles:
        for module, kind, is_common in hooked:
            if kind in ("forward", "forward_pre"):
                _Brackets(kind, is_common).register(module, handles)
            elif not is_common:  # PyTorch adds autograd nodes for it, at which all ranks meet
                handles.enter_context(_register(module, "backward_pre", _do_nothing))
        try:
            yield
        finally:
            if running.script_hook and running.script_hook is not previous:  # it has raised
                running.script_hook.close()


def _do_nothing(*_: object) -> None:
    pass


def _register(module: nn.Module | None, kind: str, hook: Callable[..., None]) -> RemovableHandle:
    """Registers `hook` on `module`, or with None on every module."""
    name = "full_backward_pre" if kind == "backward_pre" else kind
    if module is None:
        return _patches.global_module_hook(name, hook)
    register = getattr(module, f"register_{name}_hook")
    takes_kwargs = kind != "backward_pre"
    handle: RemovableHandle = register(hook, with_kwargs=True) if takes_kwargs else register(hook)
    return handle


class _Brackets:
    """The two hooks around those of the script on one module."""

    def __init__(self, kind: str, is_common: bool) -> None:
        self._kind = kind
        self._is_common = is_common
        self._begun: list[ScriptHook | None] = []  # a hook may call its own module
        self._log_lengths: list[int] = []  # before the hooks of libraries, likewise
        self._thread = threading.get_ident()  # another one may call the module meanwhile

    def register(self, module: nn.Module | None, handles: contextlib.ExitStack) -> None:
        table = compat.hook_tables(module)[self._kind]
        earlier = list(table.items())
        handles.enter_context(_register(module, self._kind, self._begin))
        # Those of a library that come first stay outside, since FSDP replaces the arguments.
        is_inside = False
        for key, hook in earlier:
            is_inside |= is_of_script(hook)
            if is_inside:
                table.move_to_end(key)
        handles.enter_context(_register(module, self._kind, self._end))
        if not self._is_common:
            first = handles.enter_context(_register(module, self._kind, self._note_log))
            table.move_to_end(first.id, last=False)

    @compat.uncompiled
    def _note_log(self, *_: object) -> None:
        """A library's hook may be inside on one rank and outside on another, so none is logged."""
        if threading.get_ident() == self._thread:
            log = operand_log.active.log
            self._log_lengths.append(len(log.entries) if log else 0)

    @compat.uncompiled
    def _begin(self, module: nn.Module, *values: object) -> None:
        if threading.get_ident() != self._thread:
            return
        length = None if self._is_common else self._log_lengths.pop()
        if length is not None and operand_log.active.log:
            del operand_log.active.log.entries[length:]
        hook = None
        if running.call and not running.script_hook and not is_bypassed():
            hook = ScriptHook(running.call, [*tensors_of(values).values()], self._is_common)
        self._begun.append(hook)

    @compat.uncompiled
    def _end(self, module: nn.Module, *values: object) -> None:
        if threading.get_ident() == self._thread and (hook := self._begun.pop()):
            changed = hook.end([*tensors_of(values).values()])
            operand_log.add_changes_of_hook(hook.call, changed)
