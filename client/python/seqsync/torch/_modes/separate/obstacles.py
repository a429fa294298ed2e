"""Finds the reasons for which a rank cannot compute the call of another.

Some show only while a call runs. The first call of a module always stays with its owner, and so
finds them in time. If one shows later, in a split call, that call raises or warns.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator

from torch import Tensor, nn

from seqsync import _patches
from seqsync.errors import UnsupportedError, warn
from seqsync.torch._core.averaging import owners
from seqsync.torch._core.context import Context
from seqsync.torch._internals import compat
from seqsync.torch._models.call import hooks
from seqsync.torch._models.sending.contents import GENERATORS
from seqsync.torch._models.sending.objects import holders_of
from seqsync.torch._models.sending.packing import ValueWatch, pack
from seqsync.torch._models.wrap import Arguments
from seqsync.torch._modes.separate import graph
from seqsync.torch._modes.separate.unsent import UnsentWatch, Write

_COLLECTIVES = "it calls collectives of torch.distributed"
_REENTRANT = "DDP allows a reentrant checkpoint only one call; pass use_reentrant=False"


def check_not_sharded(model: nn.Module) -> None:
    if compat.is_marked_by_fsdp(model.modules()):
        reason = "FSDP needs all ranks in every call of a layer"
    elif owners.is_in_zero(list(model.parameters())) or owners.uses_zero_3(model):
        reason = "DeepSpeed's ZeRO waits for all ranks within the backward pass of a call"
    else:
        return
    raise UnsupportedError(
        f'with per_rank_batches="separate", ranks compute different numbers of calls, but {reason}'
        "; in place of parallelize, set SEQSYNC_SPLIT, or loop over "
        "seqsync.torch.turns(model, batch)"
    )


def in_module(module: nn.Module) -> str | None:
    """Returns the reason if `module` must see only this rank's calls."""
    for place in hooks.count_hooks(module, with_parameters=False):
        if place.path:  # the hooks of the module itself run outside its `forward`
            return f"a hook on the module {place.path} would see the samples of other ranks"
    if any(isinstance(layer, nn.SyncBatchNorm) and layer.training for layer in module.modules()):
        return "SyncBatchNorm needs one call on every rank"
    return None


def in_parameters(context: Context) -> str | None:
    """Returns the reason if an optimizer may average the gradients in hooks, as ZeRO-2 does.

    It needs all ranks to reach the hooks equally often and in one order.
    """
    if name := _hooked_parameter(context, compat.hooks_of, compat.accumulation_hooks):
        return (
            f"with average_gradients=False, the hook on {name} may reduce gradients, which the "
            "ranks would reach in different orders; use DDP, or average after backward()"
        )
    return None


def _hooked_parameter(context: Context, *kinds: Callable[[Tensor], list[object]]) -> str | None:
    """Names a parameter with such a hook of the script, if the script averages the gradients."""
    if context.average_gradients or compat.running_ddp():
        return None
    for name, p in context.module.named_parameters():
        found = (hook for kind in kinds for hook in kind(p))
        if p.requires_grad and any(map(hooks.is_parameter_hook_of_script, found)):
            return name
    return None


def _has_generator(module: nn.Module) -> bool:
    return any(isinstance(value, GENERATORS) for value in vars(module).values())


class Trial:
    """Watches a call that runs whole."""

    def __init__(self, context: Context, module: nn.Module, arguments: Arguments) -> None:
        self._context = context
        self._module = module
        self._unsent = UnsentWatch(holders_of(context.module), skips_attributes=True)
        self._arguments = ValueWatch(arguments, "an argument")
        self._collectives = compat.collectives_begun()
        self._first_number = compat.next_node_number()

    def obstacle(self, result: object) -> str | None:
        """Returns the reason if the call, which has now returned, could not have been split."""
        try:
            outputs = pack(result, "an output").tensors
            if self._arguments.has_changed():
                return "it changes an argument in place"
        except UnsupportedError as error:
            return str(error)
        if compat.collectives_begun() != self._collectives:
            return _COLLECTIVES
        if any(map(_has_generator, self._module.modules())):
            return "a module has a random generator of its own"
        if graph.has_reentrant_checkpoint(outputs, self._first_number):
            if compat.running_ddp():
                return _REENTRANT
            _check_no_reducing_hook(self._context)
        return _left_graph(self._unsent.writes())


def _check_no_reducing_hook(context: Context) -> None:
    """Raises if a parameter has a hook that may reduce its gradient.

    With reentrant checkpoints, a hook would run once for each call that a rank computes.
    """
    if name := _hooked_parameter(context, compat.accumulation_hooks):
        raise UnsupportedError(
            'per_rank_batches="separate" does not work with an optimizer that reduces gradients in '
            f"hooks, as ZeRO-2 does, since ranks compute different numbers of calls; {name} has "
            "such a hook; in place of parallelize, loop over seqsync.torch.turns(model, batch), or "
            "use DDP or average after backward()"
        )


def _left_graph(writes: list[Write]) -> str | None:
    for place, has_graph in writes:
        if has_graph:
            return f"it leaves a tensor in {place}; return it, or keep it in a list of a module"
    return None


@contextlib.contextmanager
def in_split_call(name: str, unsent: UnsentWatch, found: Callable[[str], None]) -> Iterator[None]:
    """Surrounds a split call of the module `name`, and tells `found` what the first call hid."""
    thread = threading.current_thread()
    collectives = compat.collectives_begun()
    in_other_thread = threading.Event()  # such as one that saves a checkpoint

    def before_collective() -> None:
        if threading.current_thread() is not thread:
            in_other_thread.set()
            return
        found(_COLLECTIVES)
        raise _late_collective(name)

    with _patches.collective_methods(before_collective):
        yield
    if compat.collectives_begun() != collectives and not in_other_thread.is_set():
        found(_COLLECTIVES)  # one that passes no Python method, as a functional collective
        raise _late_collective(name)

    writes = unsent.writes()
    if obstacle := _left_graph(writes):
        found(obstacle)
    for place, _ in writes:
        warn(
            f'a split call of {name} has changed {place}, which per_rank_batches="separate" shares '
            "between the calls of different ranks; unless it is a cache, it is now wrong, so "
            "return the value, or keep it in a list or a dict of a module"
        )


def _late_collective(name: str) -> UnsupportedError:
    return UnsupportedError(
        f"{name} has begun to call a collective of torch.distributed, which a split call with "
        'per_rank_batches="separate" would repeat for other ranks\' batches; move it out of the '
        "model, or make such calls inside seqsync.torch.unsplit(model)"
    )


def check_checkpoints(
    name: str, outputs: Iterable[Tensor], first_number: int, found: Callable[[str], None]
) -> None:
    """Raises if a split call under DDP has a reentrant checkpoint, which its first call had not."""
    if compat.running_ddp() and graph.has_reentrant_checkpoint(outputs, first_number):
        found(_REENTRANT)
        raise UnsupportedError(
            f'{name} has begun to use reentrant checkpoints, but with per_rank_batches="separate" '
            f"a rank computes several calls, and {_REENTRANT}"
        )
