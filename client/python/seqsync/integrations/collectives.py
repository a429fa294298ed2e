"""Notices collectives of the script that count processes, while its accelerator counts groups.

    dist.all_reduce(loss)
    loss /= accelerator.num_processes  # cp_size times too large

The same calls are right with the numbers of `accelerator.state`, so most draw only a warning.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import inspect
import sys
import types
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from accelerate import utils

from seqsync import _packages, _patches
from seqsync.errors import UnsupportedError, warn

Check = Callable[[str, str, dict[str, Any]], None]  # gets a title, a name and the arguments

# The functions that take the number of a process, or combine the values of all processes. `isend`
# and `irecv` must stay as they are, since `P2POp` recognizes them by identity.
_ADDRESSED = "broadcast broadcast_object_list scatter scatter_object_list send recv".split()
_ADDRESSED += ["send_object_list", "recv_object_list"]
_GATHERS = "gather gather_object all_gather all_gather_into_tensor all_gather_object".split()
_SUMS = "reduce all_reduce reduce_scatter reduce_scatter_tensor".split()


class _EqualToInt(type):
    """YAML and OmegaConf look up the exact type of a value, and would refuse a subclass."""

    def __eq__(cls, other: object) -> bool:
        return other is cls or other is int

    def __hash__(cls) -> int:
        return hash(int)


def _keeping_type(operator: Callable[[int, int], int]) -> Callable[[int, int], int]:
    def apply(self: int, other: int) -> int:
        result = operator(self, other)
        return result if result is NotImplemented else GroupNumber(result)

    return apply


class GroupNumber(int, metaclass=_EqualToInt):
    """Counts groups, as in `i % num_processes`. A product, as with `cp_size`, may be a rank."""

    __add__ = _keeping_type(int.__add__)
    __radd__ = _keeping_type(int.__radd__)
    __sub__ = _keeping_type(int.__sub__)
    __mod__ = _keeping_type(int.__mod__)
    __rmod__ = _keeping_type(int.__rmod__)

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        return int, (int(self),)


@dataclasses.dataclass
class ScriptHistory:
    """What the script has done since the accelerator began to count groups."""

    groups: int = 1
    knows_group: bool = False  # it has read `process_index`
    has_split: bool = False  # it has called `split_between_processes`
    has_shares: bool = False  # and has not collected the results yet


script = ScriptHistory()


def is_script(package: str) -> bool:
    return package not in _packages.KNOWN_COLLECTIVES


def calling_package() -> str:
    """The package that has called the function that calls this one."""
    return str(sys._getframe(2).f_globals.get("__name__")).partition(".")[0]


@functools.cache
def watch(check: Check) -> None:
    """Calls `check` before each collective that the script itself calls."""
    wrappers = {}
    for module in (dist, utils):
        for name in (*_ADDRESSED, *_GATHERS, *_SUMS):
            if collective := getattr(module, name, None):
                wrappers[id(collective)] = _watched(collective, module, name, check)
    _replace_everywhere(wrappers)


@functools.cache
def watch_differentiable(check: Check) -> None:
    """Likewise for those of `torch.distributed.nn`, with which contrastive losses gather."""
    from torch.distributed import nn

    wrappers = {}
    for name in (*_GATHERS, *_SUMS):
        if collective := getattr(nn.functional, name, None):
            wrappers[id(collective)] = _watched(collective, nn, name, check)
    _replace_everywhere(wrappers, nn, nn.functional)


@functools.cache
def watch_for_groups() -> None:
    """Watches the script from the moment at which its accelerator counts groups."""
    watch(_check_counts)
    watch_differentiable(_check_counts)
    _replace_everywhere({id(torch.save): _saving_plain_ints(torch.save)})


def _replace_everywhere(wrappers: dict[int, Callable[..., Any]], *homes: types.ModuleType) -> None:
    """The script may have imported a function by its name."""
    scripts = [x for name, x in sys.modules.copy().items() if is_script(name.partition(".")[0])]
    _patches.collectives_and_save((torch, dist, utils, *homes, *scripts), wrappers)


def _saving_plain_ints(save: Callable[..., None]) -> Callable[..., None]:
    """`torch.load` with `weights_only` would refuse the pickle of a `GroupNumber`."""

    @functools.wraps(save)
    def saving(obj: object, *args: Any, **kwargs: Any) -> None:
        save(_with_plain_ints(obj), *args, **kwargs)

    return saving


def _with_plain_ints(value: Any, outer: tuple[int, ...] = ()) -> Any:
    """Copies only containers that change. `outer` has the ids of those around `value`."""
    if type(value) is GroupNumber:
        return int(value)
    is_tuple = type(value) is tuple
    if id(value) in outer or not (is_tuple or isinstance(value, dict | list)):
        return value
    result = value
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        plain = _with_plain_ints(item, (*outer, id(value)))
        if plain is not item:
            if result is value:
                result = list(value) if is_tuple else copy.copy(value)
            result[key] = plain
    return tuple(result) if is_tuple else result


def _watched(
    collective: Callable[..., Any], module: types.ModuleType, name: str, check: Check
) -> Any:
    signature = inspect.signature(collective)

    @functools.wraps(collective)
    def watched(*args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling() and is_script(calling_package()):
            call = signature.bind(*args, **kwargs)
            group = call.arguments.get("group")  # the default may be the group of all ranks
            call.apply_defaults()
            check(f"{module.__name__}.{name}()", name, call.arguments | {"group": group})
        return collective(*args, **kwargs)

    return watched


def _check_counts(title: str, name: str, arguments: dict[str, Any]) -> None:
    if name in _GATHERS:
        script.has_shares = False
    if arguments.get("group") is None:  # a process group says that ranks are meant
        _check_address(title, arguments)
        _check_combination(title, name, arguments)


def _check_address(title: str, arguments: dict[str, Any]) -> None:
    """Group 0 begins with rank 0, and a number beyond the groups can only be a rank."""
    number = arguments.get("src") or arguments.get("dst") or arguments.get("from_process") or 0
    if not 0 < number < script.groups:
        return
    text = (
        f"{title} takes {number} for a rank, but accelerator.num_processes and process_index count "
        "groups; use those of accelerator.state, which count ranks, and pass the function of "
        "torch.distributed group=torch.distributed.group.WORLD"
    )
    # A script that knows its group may have produced the data on the ranks of that group.
    if type(number) is GroupNumber and script.knows_group:
        raise UnsupportedError(text)
    warn(text, key="number of a group")


def _check_combination(title: str, name: str, arguments: dict[str, Any]) -> None:
    """A mean, a minimum or a maximum over the processes is also that over the groups."""
    is_sum = arguments.get("op") == dist.ReduceOp.SUM or arguments.get("reduction") == "sum"
    is_gather = name in _GATHERS and not script.has_split  # which gives each rank its own share
    if is_sum or is_gather:
        warn(
            f"{title} counts each batch once for every rank of its group, but "
            "accelerator.num_processes counts groups; use accelerator.gather() or reduce(). If all "
            "ranks are meant, count them with accelerator.state.num_processes, and pass the "
            "function of torch.distributed group=torch.distributed.group.WORLD",
            key="combination",
        )
