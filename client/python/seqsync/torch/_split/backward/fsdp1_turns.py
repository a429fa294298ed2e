"""Runs turns inside FullyShardedDataParallel. _internals/fsdp1.py explains its terms.

Note [FSDP1]
The root's `forward` runs once, as the script's code, and the turns begin inside it. So it does not
matter whether the root calls the model, or a step of Lightning that calls a backbone.

The root's weights stay gathered until the script's backward pass reduces their gradient. A turn
uses *stand-ins*, which are leaves with the same memory. After the last turn, their gradients go to
the script's graph, in which the loss may have used those weights too.

The inner units gather and reduce in each turn. The script's own graph may have them as well, as
after a short call. So the script and each turn keep their own state of these units.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._internals import compat, fsdp1, fsdp1_state
from seqsync.torch._internals.fsdp1 import Unit
from seqsync.torch._internals.fsdp1_state import SuspendedUnits


class Fsdp1Call:
    """Holds what the turns of one call need of FSDP1. It is made inside the root's `forward`."""

    def __init__(self, root: Unit) -> None:
        self._root = root
        self._units = fsdp1.units_in(root)[1:]
        views = {place: getattr(*place) for place in fsdp1.places_of(root)}
        self._stand_ins = {x: fsdp1.stand_in_for(x, root) for x in views.values()}
        self._places = {place: self._stand_ins[x] for place, x in views.items()}
        self._graphs: weakref.WeakKeyDictionary[object, SuspendedUnits]
        self._graphs = weakref.WeakKeyDictionary()
        precisions = [unit.mixed_precision for unit in (root, *self._units)]
        dtypes = [x.param_dtype for x in precisions] + [x.dtype for x in views.values()]
        self.has_float16 = torch.float16 in dtypes
        # Otherwise, a gradient has another shape or type than its weight, and cannot be assigned.
        self.has_ordinary_gradients = bool(getattr(root, fsdp1.SYNC_OPTION)) and not any(
            x.keep_low_precision_grads for x in precisions
        )

    def options(self) -> list[tuple[object, str]]:
        """Returns the attributes that a script may set between the call and `backward()`."""
        return [(unit, fsdp1.SYNC_OPTION) for unit in self._units]

    def trainable(self) -> list[Tensor]:
        return [x for x in self._stand_ins.values() if x.requires_grad]

    def linked(self, anchor: Tensor) -> Tensor:
        """Returns `anchor` with a node that gives the stand-ins' gradients to the root's views."""
        views = [view for view, x in self._stand_ins.items() if x.requires_grad]
        if not views:
            return anchor
        result: Tensor = compat.raw_apply(_Handover)(self._root, self.trainable(), anchor, *views)
        return result

    @contextlib.contextmanager
    def running(self, turn: object, is_forward: bool) -> Iterator[None]:
        """Surrounds a pass of `turn`. Collective."""
        earlier = self._graphs.pop(turn, None)
        with without_graph_of_script(self._root, self._units), self._with_stand_ins():
            try:
                if earlier and not is_forward:
                    fsdp1_state.resume(self._root, earlier)
                fsdp1_state.begin_pass(self._root, self._units, is_forward)
                yield
            finally:
                self._graphs[turn] = fsdp1_state.suspend(self._root, self._units)

    @contextlib.contextmanager
    def _with_stand_ins(self) -> Iterator[None]:
        """Puts the stand-ins where the root's `forward` puts its views."""
        are_registered = fsdp1.uses_original_parameters(self._root)
        with contextlib.ExitStack() as stack:
            for (module, name), x in self._places.items():
                _assign_until_exit(stack, vars(module), name, x)
                if are_registered:
                    _assign_until_exit(stack, compat.parameters_of(module), name, x)
            yield


def _assign_until_exit(stack: contextlib.ExitStack, table: Any, name: str, x: Tensor) -> None:
    if name in table:
        stack.callback(table.__setitem__, name, table[name])
    else:
        stack.callback(table.pop, name, None)
    table[name] = x


@contextlib.contextmanager
def without_graph_of_script(root: Unit, units: Sequence[Unit]) -> Iterator[None]:
    """Frees the inner `units` for another pass, which must suspend them at its end. Collective."""
    of_script = fsdp1_state.suspend(root, units, reduces=True)
    try:
        yield
    finally:
        fsdp1_state.resume(root, of_script)


class _Handover(torch.autograd.Function):
    """Lies between the root's views and a call's node, so its backward pass follows all turns."""

    @staticmethod
    def forward(
        ctx: Any, root: Unit, stand_ins: list[Tensor], anchor: Tensor, *views: Tensor
    ) -> Tensor:
        ctx.root = weakref.ref(root)
        ctx.stand_ins = stand_ins
        return anchor.clone()

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> tuple[Tensor | None, ...]:
        grads = [x.grad for x in ctx.stand_ins]
        for x in ctx.stand_ins:
            x.grad = None
        root = ctx.root()
        if all(grad is None for grad in grads) and fsdp1_state.awaits_backward(root):
            fsdp1_state.allow_no_gradient(root)
        return None, None, None, *grads
