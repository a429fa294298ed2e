"""Takes over the entry points of `_sharded` in the script, since each of them needs all ranks."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync import _extensions, _patches
from seqsync._patching import around, patched
from seqsync.torch._internals import compat
from seqsync.torch._sharded.attention.masks import Keys
from seqsync.torch._sharded.call import is_bypassed, running
from seqsync.torch._sharded.interop import bypass, custom, functions
from seqsync.torch._sharded.interop.checkpoints import is_reentrant
from seqsync.torch._sharded.kernels import table
from seqsync.torch._sharded.offloading import known
from seqsync.torch._sharded.operators import Kwargs, tensors_in
from seqsync.torch._sharded.reporting import observer
from seqsync.torch._sharded.rules import gradients, planned_attention
from seqsync.torch._sharded.rules.sdpa import SdpaCall
from seqsync.torch._sharded.tensor import Attach, Sharded
from seqsync.torch._single import (
    alone,
    backward,
    checkpoints,
    copies,
    hooks,
    kernels,
    operators,
    patches,
    settings,
)
from seqsync.torch._single.orders import order, publish
from seqsync.torch._single.process import has_number, process

_UNKNOWN_CHECKPOINT = (
    "it is no known checkpoint. Its function is split all the same; if it only stores its inputs, "
    'give it the rule "checkpoint" with seqsync.torch.register_rule'
)


@functools.cache
def install() -> None:
    """Runs on all ranks, as their first job starts."""
    backward.install()
    functions.install()
    gradients.as_local_hook = around(gradients.as_local_hook, hooks.after_meeting)
    Attach.backward = staticmethod(around(Attach.backward, alone.backward_of_wrapper))  # type: ignore[method-assign]
    if not process.helpers:
        return
    Sharded.leader = ScriptLeader()
    Sharded.on_function = staticmethod(operators.on_function)
    Sharded.on_operator = staticmethod(_on_operator)
    _extensions.run_on_plain_tensors = _on_native
    _patches.data_assignment(_assigned_data, compat.never_begins_graph)
    backward.before_pass.append(copies.drop_changed)
    backward.before_pass.append(hooks.guard_node_hooks)
    backward.after_pass.append(copies.check_uses)


class ScriptLeader:
    """See the protocol `Leader` in `_sharded/tensor.py`."""

    gather = staticmethod(alone.gather)
    recomputed = checkpoints.Recomputation
    run_kernel = staticmethod(kernels.run)

    def apply(self, cls: Any, args: Any, kwargs: Kwargs) -> Any:
        apply = compat.raw_apply(cls)
        has_sharded = Sharded in map(type, tensors_in((args, kwargs), []))
        if not (running.call or has_sharded) or cls.__module__.startswith("seqsync."):
            return apply(*args, **kwargs)
        name = cls.__name__
        if not is_bypassed():
            if known.is_checkpoint(cls) and cls not in custom.given:
                if not (running.call or any(map(has_number, args))):
                    return apply(*args, **kwargs)  # Its function uses them like a closure's.
                run = functools.partial(checkpoints.run_reentrant, _offloads(cls))
                return known.run(cls, args, kwargs, run)
            if cls is compat.backward_hook_function():
                return hooks.for_module_hooks(apply, args)
        if has_sharded and (cls in custom.given or table.rule_of(cls)):
            rule = custom.given.get(cls)
            run = functools.partial(kernels.run, kernels.as_registered, cls, rule, apply)
            return run(args, kwargs)
        cause = kernels.NO_RULE
        if running.call and args and functions.is_body(args[0], f"{cls.__module__}.{name}"):
            args = checkpoints.with_whole_results(args[0]), *args[1:]
            cause = _UNKNOWN_CHECKPOINT
        if not has_sharded:
            with patched(running, "call", None):
                return apply(*args, **kwargs)
        run = functools.partial(alone.run, name, apply, args, kwargs, cause, is_opaque=True)
        return observer.observe(name, (args, kwargs), run)

    def attend(
        self,
        operands: Sequence[Tensor],
        keys: Keys | None,
        is_sdpa: bool,
        tokens_first: bool,
        options: Kwargs,
    ) -> Tensor | None:
        if keys is None or not any(map(has_number, operands)) or patches.unknown_surroundings():
            return None
        states = settings.random_states() if options["dropout"] else None
        return order(
            _attend, operands, keys, is_sdpa, options | {"tokens_first": tokens_first}, states
        )


def _offloads(cls: Any) -> bool:
    """Guesses whether a checkpoint moves its inputs to the host. That changes only the memory."""
    code = getattr(cls.forward, "__wrapped__", cls.forward).__code__
    words = " ".join(map(str, (cls.__module__, *code.co_names, *code.co_consts))).lower()
    return not is_reentrant(cls) and ("cpu" in words.split() or "offload" in words)


def _attend(
    operands: Sequence[Tensor],
    keys: Keys,
    is_sdpa: bool,
    options: Kwargs,
    states: list[bytes] | None,
) -> Tensor | None:
    assert running.call
    q, k, v = operands
    is_grouped = q.shape[1] != k.shape[1]
    script = None
    if is_sdpa and (compat.has_version("torch", "2.5") or not is_grouped):
        given = {"scale": options["scale"], "dropout_p": options["dropout"]}
        given |= {"enable_gqa": True} if is_grouped else {}
        script = SdpaCall(F.scaled_dot_product_attention, given, has_dense_mask=False)
    attend = functools.partial(planned_attention.attend, running.call, q, k, v, keys)
    with settings.drawing_from(states):
        return publish(attend(script=script, **options), operands)


def _assigned_data(x: Tensor, value: Tensor) -> Tensor:
    if type(value) is Sharded and type(x) is not Sharded and not running.is_agreed:
        return alone.gather(value, "data=").detach()
    return value


def _on_operator(func: Any, args: Any, kwargs: Kwargs) -> Any:
    run = bypass.on_operator if running.is_agreed else alone.below_autograd
    return run(func, args, kwargs)


@compat.never_begins_graph
def _on_native(name: str, function: Callable[..., Any], args: Any, kwargs: Kwargs) -> Any:
    if torch.compiler.is_dynamo_compiling() or running.is_agreed:
        return function(*args, **kwargs)
    tensors = tensors_in((args, kwargs), [])
    if Sharded in map(type, tensors):
        return alone.run(name, function, args, kwargs, kernels.NO_RULE, is_opaque=True)
    if running.call:
        copies.note_writes(tensors)
    return function(*args, **kwargs)
