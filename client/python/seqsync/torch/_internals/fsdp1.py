"""Reads the structure and the options of FullyShardedDataParallel (FSDP1).

Each such wrapper is a *unit*, and the outermost one is the *root*. A unit joins the weights of its
modules in one *flat* parameter. While it runs, the modules have *views* of that as attributes.

Nothing leads from a module to its unit, so SEQSYNC_SPLIT leaves a note on each module.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.torch._internals import compat, private_names

Unit = Any  # a `FullyShardedDataParallel`, whose module is slow to import
Place = tuple[nn.Module, str]  # a module, and the name of one of its weights

_NOTE = "_seqsync_fsdp1"


@dataclasses.dataclass
class _Note:
    is_accepted: bool = False  # it takes turns under SEQSYNC_SPLIT; `parallelize` refuses FSDP1
    names: set[str] = dataclasses.field(default_factory=set)  # of the module's own views
    shapes: list[torch.Size] = dataclasses.field(default_factory=list)  # without tied ones
    flat: Tensor | None = None


def is_unit(module: object) -> bool:
    source = sys.modules.get("torch.distributed.fsdp.fully_sharded_data_parallel")
    return isinstance(module, getattr(source, "FullyShardedDataParallel", ()))


def units_in(module: nn.Module) -> list[Unit]:
    """Returns the units in `module`, the outer ones first."""
    return list(filter(is_unit, module.modules()))


def module_of(unit: Unit) -> nn.Module:
    module: nn.Module = unit.module
    return module


def plain_name(name: str) -> str:
    """Returns the name that a module or a weight would have without the wrappers."""
    return name.replace("_fsdp_wrapped_module.", "")


# Weights


def flat_of(unit: Unit) -> Any:
    """Returns the flat parameter of `unit`, or None if only inner units have weights."""
    return unit._handle.flat_param if unit._handle else None


def places_of(unit: Unit) -> list[Place]:
    flat = flat_of(unit)
    infos = () if flat is None else (*flat._param_infos, *flat._shared_param_infos)
    return [(info.module, info.param_name) for info in infos]


def shards_of(unit: Unit) -> list[Tensor]:
    """Returns the parameters of `unit` that the script and its optimizer see."""
    flat = flat_of(unit)
    return [] if flat is None else list(flat._params or [flat])


def is_managed(x: Tensor) -> bool:
    """Returns whether `x` is a parameter of a unit, a stand-in for one, or a view of either."""
    return "_fsdp_flattened" in vars(compat.base_of(x) if type(x) is Tensor else x)


def stand_in_for(view: Tensor, unit: Unit) -> nn.Parameter:
    """Returns a leaf with the values of `view`, and usually with its memory."""
    handle = unit._handle
    # Such a unit frees its weights after the forward pass, even as the root.
    is_freed = handle._uses_param_mixed_precision and not handle.uses_sharded_strategy
    values = view.detach().clone() if is_freed else view.detach()
    stand_in = nn.Parameter(values, view.requires_grad and torch.is_grad_enabled())
    vars(stand_in)["_fsdp_flattened"] = True
    return stand_in


# Notes


def leave_notes(root: Unit) -> None:
    for module in root.modules():
        vars(module)[_NOTE] = _Note()
    with private_names.FSDP1.reading():
        for unit in units_in(root):
            flat = flat_of(unit)
            for position, (module, name) in enumerate(places_of(unit)):
                note = vars(module).setdefault(_NOTE, _Note())
                note.names.add(name)
                note.shapes += flat._shapes[position : position + 1]
                note.flat = flat


def _notes_in(module: nn.Module) -> Iterator[_Note]:
    return filter(None, (vars(x).get(_NOTE) for x in module.modules()))


def set_accepted(module: nn.Module, is_accepted: bool) -> None:
    for note in _notes_in(module):
        note.is_accepted = is_accepted


def is_accepted(module: nn.Module) -> bool:
    """Returns whether `module` lies in a root, and takes turns under SEQSYNC_SPLIT."""
    return _NOTE in vars(module) and bool(vars(module)[_NOTE].is_accepted)


def names_of_views(module: nn.Module) -> set[str]:
    """Returns the attributes of `module` itself that a unit replaces in each pass."""
    return vars(module)[_NOTE].names if _NOTE in vars(module) else set()


def flattened_weights(module: nn.Module) -> list[tuple[torch.Size, Tensor]]:
    """Returns the shape of each view of `module` itself, with its flat parameter."""
    note: _Note | None = vars(module).get(_NOTE)
    flat = note.flat if note else None
    return [(shape, flat) for shape in note.shapes] if note and flat is not None else []


def flats_in(module: nn.Module) -> Iterator[Tensor]:
    """Yields the flat parameter of each module in `module`, whose unit may lie outside it."""
    return (note.flat for note in _notes_in(module) if note.flat is not None)


# Options


def ranks_of(unit: Unit) -> int:
    """Returns the number of ranks over which `unit` averages."""
    replicas = vars(unit).get("_inter_node_pg")
    return int(unit.world_size * (replicas.size() if replicas else 1))


def uses_original_parameters(unit: Unit) -> bool:
    return bool(unit._use_orig_params)


def unknown_hook_of(unit: Unit) -> object:
    """Returns the communication hook of `unit`, unless it is one of PyTorch's linear ones."""
    home = getattr(unit._comm_hook, "__module__", None)
    is_linear = home == "torch.distributed.algorithms._comm_hooks.default_hooks"
    return None if is_linear else unit._comm_hook


def steps_in_backward(unit: Unit) -> bool:
    return any("_in_backward_optimizers" in vars(p) for p in shards_of(unit))


SYNC_OPTION = "_sync_gradients"  # the attribute of a unit that is false inside `no_sync`
