"""Follows a split call into custom autograd functions.

    y = FusedNorm.apply(x, weight)  # `x` is sharded

PyTorch does not consult `__torch_function__` here, and a kernel would get a wrapper without
memory. So `Function.apply` is replaced. A function that has a rule (see kernels/) runs on
shards, as do checkpoints (see offloading/) and the identity functions of DDP, FSDP and backward
hooks. Any other runs on gathered tensors.
"""

from __future__ import annotations

import functools
import sys
import types
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd import Function
from torch.autograd.function import BackwardCFunction

from seqsync import _extensions, _packages, _patches
from seqsync.torch._internals import compat, tree
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import SplitCall, is_bypassed, running
from seqsync.torch._sharded.dispatch import dispatch
from seqsync.torch._sharded.interop import block, checkpoints
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._sharded.kernels import noise, table
from seqsync.torch._sharded.kernels.gradients import with_dense_gradients
from seqsync.torch._sharded.kernels.row_losses import UncomputedLogits
from seqsync.torch._sharded.lone_reads import reads
from seqsync.torch._sharded.offloading import backward_hooks, copying, known, unknown
from seqsync.torch._sharded.operators import BY_TARGET, Op, Rule, each_tensor, tensors_in
from seqsync.torch._sharded.reporting import observer
from seqsync.torch._sharded.semantics import foreign, views
from seqsync.torch._sharded.tensor import (
    Sharded,
    Uncomputed,
    check_data_assignment,
    current,
    full_tensor,
    is_split,
    is_tracked,
)
from seqsync.torch._transport.memory import checksums

_CALLABLES = types.FunctionType, types.MethodType, functools.partial

_followed: weakref.WeakValueDictionary[int, nn.Module] = weakref.WeakValueDictionary()


@functools.cache
def install() -> None:
    """Intercepts custom autograd functions and checkpoints in the whole process.

    This changes nothing for code that has no sharded tensor and runs outside a split call.
    """
    _patches.function_apply.replace(classmethod(apply))
    _extensions.apply_function = apply
    _patches.apply_aliases(lambda cls: table.rule_of(cls) or known.is_checkpoint(cls))
    _patches.checkpoint_frames(_recomputed, compat.raw_apply)
    if not compat.GUARDS_STORAGE:
        _patches.data_assignment(check_data_assignment, compat.never_begins_graph)


def _recomputed(function: Callable[..., object]) -> Any:
    if Sharded.leader and not running.is_agreed:
        return Sharded.leader.recomputed(function)
    return checkpoints.Recomputed(function)


def follow_checkpoints(model: nn.Module) -> None:
    """Follows `install`. The model may have got its checkpoint function before that."""
    if id(model) not in _followed:
        _followed[id(model)] = model
        _patches.checkpoint_aliases(tree.modules(model))


def apply(cls: type[Function], /, *args: object, **kwargs: object) -> object:
    """Replaces `torch.autograd.Function.apply`."""
    if Sharded.leader and not running.is_agreed:
        return Sharded.leader.apply(cls, args, kwargs)
    is_own = str(cls.__module__).startswith("seqsync.")
    if not is_own and any(isinstance(x, Uncomputed) for x in args):  # a kernel needs their memory
        is_identity = f"{cls.__module__}.{cls.__qualname__}" in compat.IDENTITY_FUNCTIONS
        if is_identity and not torch.is_grad_enabled():  # DDP would clone them for nothing
            return args[1:]
        if isinstance(args[0], UncomputedLogits):
            result = args[0].apply_in_blocks(cls, args, kwargs)
            if result is not NotImplemented:
                return result
        args = tuple(x.computed() if isinstance(x, Uncomputed) else x for x in args)
    is_followed = running.call or (block.current() and known.is_checkpoint(cls))
    if (is_own or not is_followed) and Sharded not in map(type, args):
        return compat.raw_apply(cls)(*args, **kwargs)
    return _apply(cls, args, kwargs)


@compat.uncompiled
def _apply(cls: type[Function], args: tuple[Any, ...], kwargs: dict[str, object]) -> object:
    if log := operand_log.active.log:
        log.has_functions |= not str(cls.__module__).startswith("seqsync.")
    if known.is_checkpoint(cls) and cls not in BY_TARGET and not is_bypassed():
        return known.run(cls, args, kwargs)
    if _overwrites_saved_product(cls, args):
        x, weight, bias = args
        product: Any = _apply(cls, (x, weight, None), kwargs)
        return (product + bias).to(product.dtype)
    operands = [x for x in tensors_in((args, kwargs), []) if type(x) is Sharded]
    name = f"{cls.__module__}.{cls.__qualname__}"
    if name == compat.BACKWARD_HOOK_FUNCTION and not is_bypassed():
        call = running.call or operands[0].call
        return backward_hooks.apply(call, compat.raw_apply(cls), args)
    if not operands:
        return _apply_to_plain(cls, args, kwargs)
    if name in compat.IDENTITY_FUNCTIONS:
        return _apply_identity(cls, *args)
    return _apply_by_rule(cls, args, kwargs, operands)


def _overwrites_saved_product(cls: type[Function], args: tuple[Any, ...]) -> bool:
    """ZeRO-3's linear function adds its bias in place. If a selective checkpoint has saved that
    product, the recomputation would add the bias a second time, and PyTorch does not notice."""
    if cls.__name__ != "LinearFunctionForZeroStage3" or len(args) != 3:
        return False
    x, _, bias = args
    return bias is not None and x.ndim != 2 and compat.in_selective_checkpoint()


def _apply_by_rule(
    cls: type[Function], args: tuple[Any, ...], kwargs: dict[str, object], operands: list[Sharded]
) -> object:
    rule = BY_TARGET.get(cls) or table.rule_of(cls)
    if log := operand_log.current():
        log.add(cls.__name__, (*args, *kwargs.values()))
    if running.call and args and is_body(args[0], f"{cls.__module__}.{cls.__qualname__}"):
        # Only the route below notices a write to the gathered view of a split tensor.
        has_gathered_view = any(is_tracked(x) and not is_split(x) for x in operands)
        if not (rule or has_gathered_view or is_bypassed()):
            if copying.only_copies(cls):
                return unknown.run(running.call, cls, args, kwargs)
            unknown.warn_of_gather(running.call, cls, operands)
        args = (unknown.with_whole_results(args[0]), *args[1:])
    return _FunctionCall(cls.__name__, compat.raw_apply(cls), operands).run(args, kwargs, rule)


def run_whole(
    name: str, function: Callable[..., object], /, *args: object, **kwargs: object
) -> object:
    """Runs code that may contain anything as a custom function without a rule."""
    operands = [x for x in tensors_in((args, kwargs), []) if type(x) is Sharded]
    if operands:
        return _FunctionCall(name, function, operands).run(args, kwargs, None)
    with entered(None):
        result = function(*args, **kwargs)
    return each_tensor(with_dense_gradients(result), foreign.expose)


@compat.uncompiled
def has_sharded(values: tuple[object, ...]) -> bool:
    return Sharded in map(type, tensors_in(values, []))


def run_by_rule(
    function: Callable[..., object], args: tuple[object, ...], kwargs: dict[str, object], rule: Rule
) -> object:
    """Runs a Python function that has a sharded operand as a custom function with this `rule`."""
    operands = [x for x in tensors_in((args, kwargs), []) if type(x) is Sharded]
    return _FunctionCall(function.__name__, function, operands).run(args, kwargs, rule)


def is_body(argument: object, function_name: str) -> bool:
    """Whether the first argument of a custom function is code that the function will call."""
    if isinstance(argument, nn.Module):
        return "checkpoint" in function_name.lower()
    return isinstance(argument, _CALLABLES)


def _apply_to_plain(
    cls: type[Function], args: tuple[object, ...], kwargs: dict[str, object]
) -> object:
    """Runs a function that has no sharded operand. Layers inside it do not begin a split."""
    raw_apply = compat.raw_apply(cls)
    package, _, _ = str(cls.__module__).partition(".")

    def run() -> object:
        with entered(None):
            return raw_apply(*args, **kwargs)

    result = noise.run_alike(cls.__name__, run, args)
    if package != "torch":
        with_dense_gradients(result)
        for y in tensors_in([result], []):
            foreign.expose(y)  # its backward method may not be linear in the gradient
    if running.call and operand_log.current() and _is_of_script(cls):
        _log_gradients(running.call, cls.__name__, result)
    return result


@functools.lru_cache(1024)
def _is_of_script(cls: type[Function]) -> bool:
    """Returns False for a library's function, which may move a rank's own weights, as ZeRO's do."""
    file = str(getattr(sys.modules.get(cls.__module__), "__file__", ""))
    return not (_packages.is_installed(file) or cls.__module__.startswith("seqsync."))


def _log_gradients(call: SplitCall, name: str, result: object) -> None:
    """Lets the ranks compare what the backward method returns, since it may read any value."""
    nodes = (y.grad_fn for y in tensors_in([result], []) if type(y) is Tensor)
    node: Any = next((x for x in nodes if isinstance(x, BackwardCFunction)), None)
    if node is not None:
        place = f"the backward method of {name}"
        node.register_hook(lambda grads, _: operand_log.add_gradients(call, place, grads))


def _apply_identity(cls: type[Function], state: object, *args: object) -> tuple[object, ...]:
    """Runs a function of DDP or FSDP that returns its `args`, so that shards will do."""
    # DDP passes its outputs through such a function, but needs that only for a static graph.
    # Otherwise tensors that have not been computed go around it, and stay so.
    is_optional = isinstance(state, weakref.ref) and not getattr(state(), "static_graph", True)
    passed = {i: x for i, x in enumerate(args) if not (is_optional and _is_deferred(x))}
    if not passed:
        return args
    inputs, specs = checkpoints.unwrap(
        [current(x) if type(x) is Sharded else x for x in passed.values()]
    )
    outputs = checkpoints.rewrap(compat.raw_apply(cls)(state, *inputs), specs)
    if not running.call:  # they replace the outputs of a model
        reads.share(outputs)
    results = list(args)
    for position, output in zip(passed, outputs, strict=True):
        results[position] = output
    return tuple(results)


def _is_deferred(x: object) -> bool:
    return type(x) is Sharded and bool(x.head or x.compute)


class _FunctionCall:
    """One call of a custom function on sharded operands, which is dispatched like an operator."""

    def __init__(
        self, name: str, raw_apply: Callable[..., object], operands: list[Sharded]
    ) -> None:
        self._name = name
        self._raw_apply = raw_apply
        self._operands = operands
        self._call = running.call or operands[0].call
        self._written: list[tuple[Sharded, Tensor]] = []  # operands, and their gathered copies
        self._has_run_whole = False

    def run(self, args: tuple[object, ...], kwargs: dict[str, object], rule: Rule | None) -> object:
        if rule:
            rule = rule._replace(apply=functools.partial(self._try_rule, rule))
        run = functools.partial(dispatch, self._run_whole, args, kwargs, self._name, rule)
        result = observer.observe(self._name, (args, kwargs), run)
        for x, copy in self._written:
            views.keep_write(x, copy)
        if self._has_run_whole and (log := operand_log.active.log):
            for y in tensors_in([result], []):
                if type(y) is Sharded:
                    log.note_unknown(y)
        return result

    def _try_rule(self, rule: Rule, op: Op) -> object:
        """The rule calls `op.func` on shards. If it declines, `op.func` gets whole tensors."""
        op.func = self._run_local
        try:
            return rule.apply(op)
        finally:
            op.func = self._run_whole

    def _run_local(self, /, *args: object, **kwargs: object) -> object:
        with entered(None):
            return self._raw_apply(*args, **kwargs)

    def _run_whole(self, /, *args: object, **kwargs: object) -> object:
        call = self._call
        self._has_run_whole = True
        has_gathered = any(map(is_split, self._operands))
        runs_on_all_ranks = running.call is not None or has_gathered
        if has_gathered and call.group.size > 1 and not compat.in_backward():
            call.operator = self._name
            call.count_gather(0)  # lists it even if an earlier operator has gathered its operands

        # A kernel may write through a pointer. No version counter shows that, but a checksum does.
        tracked = [x for x in self._operands if is_tracked(x) and x.filled is None]
        copies = [full_tensor(x) for x in tracked]
        before = _checksums(copies)
        result = self._run_local(*args, **kwargs)
        after = _checksums(copies)
        for x, copy, old, new in zip(tracked, copies, before, after, strict=True):
            if old != new:
                self._written.append((x, copy))

        if runs_on_all_ranks:
            with_dense_gradients(result)
            for y in tensors_in([result], []):
                if y.requires_grad:  # its backward method may not be linear in the gradient
                    call.group.average_gradient(y)
            if operand_log.active.log and not running.script_hook:
                _log_gradients(call, self._name, result)
        return result


_checksums = compat.unrecorded(checksums)
