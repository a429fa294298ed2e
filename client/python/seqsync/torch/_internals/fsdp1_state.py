"""Lets the units of FSDP1 serve several graphs, each with a backward pass of its own.

A unit assumes that all its forward passes lead to one backward pass, which the root ends. It keeps
their hooks and views in itself. `suspend` takes that state out of the units, and `resume` puts it
back. See Note [FSDP1] in _split/backward/fsdp1_turns.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._internals import fsdp1, private_names
from seqsync.torch._internals.fsdp1 import Place, Unit

# A node and the handle of its hook. For frozen weights, it has only a handle of hooks on inputs.
_HOOK = "_post_backward_hook_state"
# The attributes of a unit's handle that describe a graph, with their values if there is none.
_WITHOUT_GRAPH = {
    "_needs_pre_backward_unshard": False,
    "_needs_pre_forward_unshard": False,
    "_post_forward_index": None,
    "_ran_pre_backward_hook": False,
}


class _SuspendedUnit(NamedTuple):
    unit: Unit
    phase: str
    flags: dict[str, object]
    hook_state: tuple[Any, ...]  # empty unless a graph awaits the unit's backward pass
    hook: object  # that reduces the gradient
    views: dict[Place, Tensor]  # which a checkpoint uses again
    tensors: list[Tensor | None]  # likewise, with `use_orig_params`


class SuspendedUnits(NamedTuple):
    """Holds what the units inside a root have known of one graph."""

    units: list[_SuspendedUnit]
    order: list[object]  # of their forward passes, by which the backward pass prefetches


def _runtime() -> Any:
    return private_names.find("torch.distributed.fsdp._runtime_utils")


def _phase_of(unit: Unit) -> str:
    return str(unit._handle._training_state.name) if unit._handle else "IDLE"


def _set_phase(unit: Unit, phase: str) -> None:
    of_unit = "IDLE" if phase == "IDLE" else "FORWARD_BACKWARD"
    unit.training_state = type(unit.training_state)[of_unit]
    if unit._handle:
        unit._handle._training_state = type(unit._handle._training_state)[phase]


def is_running(unit: Unit) -> bool:
    return bool(unit.training_state.name == "FORWARD_BACKWARD")


def awaits_backward(unit: Unit) -> bool:
    """Returns whether `unit` has had a forward pass with gradients that is not suspended."""
    return bool(unit._handle) and _HOOK in vars(unit._handle.flat_param)


def may_be_prefetched(unit: Unit) -> bool:
    return bool(unit._handle and unit._handle._needs_pre_backward_unshard)


def begin_pass(root: Unit, units: Sequence[Unit], is_forward: bool) -> None:
    """Does for the inner `units` what the root does at the start of a pass."""
    stream = root._device_handle.current_stream()
    _runtime()._wait_for_computation_stream(stream, root._unshard_stream, root._pre_unshard_stream)
    for handle in (unit._handle for unit in units if unit._handle):
        handle._needs_pre_forward_unshard = is_forward and root.forward_prefetch
        handle._reset_flat_param_grad_info_if_needed()


@torch.no_grad()
def suspend(root: Unit, units: Sequence[Unit], reduces: bool = False) -> SuspendedUnits:
    """Leaves the inner `units` idle, and with their gradients where an optimizer expects them.

    With `reduces`, a unit in the midst of its backward pass reduces what it has. Only that is
    collective.
    """
    states = [_take_state(unit) for unit in units if unit._handle]
    in_backward = [x for x in states if x.phase.startswith("BACKWARD")]
    stream = root._device_handle.current_stream()
    for state in in_backward:
        if reduces and state.phase == "BACKWARD_PRE" and state.hook:
            stream.wait_stream(root._unshard_stream)  # on which autograd has joined the gradient
            _runtime()._post_backward_hook(state.unit, state.unit._handle, None)
    if in_backward:
        stream.wait_stream(root._post_backward_stream)
        stream.wait_stream(root._all_reduce_stream)
    for state in states:
        if state.phase != "IDLE" or state.unit._handle._prefetched:
            _runtime()._catch_all_reshard(state.unit)
            state.unit._handle._prefetched = False
    for state in in_backward:
        _keep_reduced_gradient(state.unit)
        _runtime()._finalize_params(state.unit)
    for unit in units:
        _set_phase(unit, "IDLE")
    order = root._exec_order_data.handles_post_forward_order
    root._exec_order_data.handles_post_forward_order = []
    return SuspendedUnits(states, order)


def _take_state(unit: Unit) -> _SuspendedUnit:
    handle = unit._handle
    flat = handle.flat_param
    flags = {name: getattr(handle, name, default) for name, default in _WITHOUT_GRAPH.items()}
    vars(handle).update(_WITHOUT_GRAPH)
    hook_state = vars(flat).pop(_HOOK, ())
    hook = None
    if len(hook_state) == 2:  # another graph may get the same node
        hook = hook_state[1].hooks_dict_ref().pop(hook_state[1].id)
    places = () if unit._use_orig_params else fsdp1.places_of(unit)
    views = {(module, name): getattr(module, name) for module, name in places}
    tensors = list(flat._tensors or ())
    return _SuspendedUnit(unit, _phase_of(unit), flags, hook_state, hook, views, tensors)


def _keep_reduced_gradient(unit: Unit) -> None:
    """Has the end of the backward pass keep the earlier gradient, even if no further one comes."""
    flat = unit._handle.flat_param
    flat._post_backward_called = "_saved_grad_shard" in vars(flat)


@torch.no_grad()
def resume(root: Unit, suspended: SuspendedUnits) -> None:
    """Undoes `suspend`. It is collective if a unit was in the midst of its backward pass."""
    root._exec_order_data.handles_post_forward_order = suspended.order
    for state in suspended.units:
        vars(state.unit._handle).update(state.flags)
        if state.hook_state:
            _put_graph_back(state)
    for unit in (x.unit for x in suspended.units if x.phase == "BACKWARD_PRE"):
        begin_pass(root, [unit], is_forward=False)
        unit._handle._ran_pre_backward_hook = False
        unit._handle._needs_pre_backward_unshard = True
        _runtime()._pre_backward_hook(unit, unit, unit._handle, None)
        _keep_reduced_gradient(unit)


def _put_graph_back(state: _SuspendedUnit) -> None:
    handle = state.unit._handle
    if handle._skipped_use_sharded_views:  # so the modules have the views of the latest graph
        handle._use_sharded_views()
    vars(handle.flat_param)[_HOOK] = state.hook_state
    if state.hook:
        state.hook_state[1].hooks_dict_ref()[state.hook_state[1].id] = state.hook
    if state.tensors:
        handle.flat_param._tensors[:] = state.tensors
    for (module, name), view in state.views.items():
        vars(module)[name] = view


def is_whole_gradient(unit: Unit, grad: Tensor) -> bool:
    return bool(grad.shape == unit._handle.flat_param._unpadded_unsharded_size)


@torch.no_grad()
def add_gradient(unit: Unit, grad: Tensor) -> None:
    """Runs a backward pass of the idle `unit` in which its flat parameter gets `grad`."""
    handle = unit._handle
    flat = handle.flat_param
    if handle._skipped_use_sharded_views:
        handle._use_sharded_views()
    _set_phase(unit, "FORWARD")
    _runtime()._pre_forward_unshard(unit, handle)
    _set_phase(unit, "BACKWARD_PRE")
    handle.prepare_gradient_for_backward()
    if flat.grad is None:
        flat.grad = grad.clone()
    else:
        flat.grad.add_(grad)
    _runtime()._post_backward_hook(unit, handle, None)


def allow_no_gradient(root: Unit) -> None:
    """Prepares the root for a backward pass that reaches its flat parameter without a gradient."""
    node, *_ = vars(root._handle.flat_param)[_HOOK]

    def after_reduction(*_: object) -> None:
        _keep_reduced_gradient(root)
        registration.remove()

    registration = node.register_hook(after_reduction)
