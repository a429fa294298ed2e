"""Lets the ranks of a subgroup compute a call with the buffers and attributes of its owner.

Under DDP, each rank has its own, and a call may both read and write them:

    self.running_mean.lerp_(x.mean(0), 0.1)     # must change on the owner alone
    self.balance_loss = router_loss(x)          # the owner's script adds it to its loss

So each rank puts its own values aside during the call, and again during its backward pass, in
which a checkpoint may repeat a layer.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError, warn
from seqsync.torch._core.consistency.descriptions import describe_batch
from seqsync.torch._core.structure import map_tensors
from seqsync.torch._internals import compat
from seqsync.torch._models.sending.objects import attribute_names, holders_of
from seqsync.torch._models.sending.packing import ValueWatch, broadcast, pack
from seqsync.torch._models.sending.values import is_data, is_mutable, refill
from seqsync.torch._models.separate.unsent import UnsentWatch
from seqsync.torch._transport.group import Group

Values = dict[str, Any]  # by a path such as "blocks.0.norm -> running_mean"

_WHAT = "an attribute of the model"
_ARROW = " -> "  # precedes the name of an attribute, which may contain dots
_BUFFER = " (buffer)"  # ends the path of a buffer
_ABSENT = object()


class CallState:
    """The buffers and attributes with which one call runs. Creating it is collective."""

    def __init__(self, model: nn.Module, group: Group, owner: int, device: torch.device) -> None:
        self._model = model
        holders = holders_of(model)
        self.unsent = UnsentWatch(holders)
        self._holders = _common_holders(group, holders)
        # Other callables are left alone, since seqsync wraps methods during a call.
        self._known_paths: set[str] = set()
        own = self._read()
        data = {path: value for path, value in own.items() if is_data(value)}
        differing = self._compare(group, data)
        self._known_paths = own.keys() | differing
        mutable = {path: x for path, x in data.items() if is_mutable(x) and path not in differing}
        is_owner = group.rank == owner

        self._values = {path: value for path, value in own.items() if path not in differing}
        self._values |= _copy(mutable, shares_tensors=is_owner)
        if differing:
            wanted = {path: value for path, value in data.items() if path in differing}
            self._values |= _from_owner(group, owner, wanted, device)
            for path, value in self._read().items():
                if path not in data:  # such as a logger where another rank has None
                    self._values.setdefault(path, value)
        self._initial = self._values
        self._containers = {
            path: ValueWatch(value, _WHAT)
            for path, value in self._values.items()
            if not isinstance(value, Tensor) and is_mutable(value) and is_data(value)
        }

    def _compare(self, group: Group, data: Values) -> set[str]:
        """Returns the paths of `data` that differ, and warns of other attributes. Collective."""
        unsent = {
            place: {path: x for path, x in contents.items() if _is_comparable(x)}
            for place, contents in self.unsent.attributes().items()
        }
        differing = _differing(group, data | unsent)
        paths = {path for path in differing if _ARROW in path}
        for place in sorted(differing - paths):
            warn(
                f'the ranks differ in {place}, which per_rank_batches="separate" cannot send, as '
                "it holds more than tensors, arrays and scalars; the result is wrong if it depends "
                "on that"
            )
        return paths

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Puts the call's values into the model, and afterwards those of this rank again."""
        own = self._read()
        self._replace(own, self._values)
        try:
            yield
        finally:
            self._values = self._read()
            self._replace(self._values, own)

    def changes(self) -> Values:
        """Returns the values that the call has assigned, and the containers that it has changed."""
        changed = {}
        for path, value in sorted(self._values.items()):
            is_assigned = value is not self._initial.get(path, _ABSENT)
            if is_assigned or (path in self._containers and self._containers[path].has_changed()):
                changed[path] = value
        return changed

    def keep(self, changes: Values) -> None:
        """Writes `changes`, whose tensors are now whole, into the owner's model."""
        for path, value in changes.items():
            table, name = self._place(path)
            is_assigned = self._values[path] is not self._initial.get(path, _ABSENT)
            if is_assigned or isinstance(value, tuple):
                table[name] = value
            else:  # the script may hold the container too
                refill(table[name], value)
        for path in self._initial.keys() - self._values.keys():
            table, name = self._place(path)
            table.pop(name, None)

    def end_forward(self) -> None:
        """Lets go of the graphs of earlier calls, each of which would hold the one before it."""
        if not all(isinstance(holder, nn.Module) for holder in self._holders.values()):
            self._drop_replaced_objects()
        for path, value in self._initial.items():
            if self._values.get(path) is value and is_mutable(value) and is_data(value):
                self._values[path] = map_tensors(value, _without_graph)
        self._initial = {}
        del self.unsent
        self._containers = {}

    def _drop_replaced_objects(self) -> None:
        with self.installed():
            in_use = set(map(id, holders_of(self._model).values()))
        self._holders = {path: x for path, x in self._holders.items() if id(x) in in_use}
        self._values = {
            path: x
            for path, x in self._values.items()
            if path.rpartition(_ARROW)[0] in self._holders
        }

    def _read(self) -> Values:
        values = {}
        for prefix, holder in self._holders.items():
            attributes = vars(holder)
            for name in attribute_names(holder):
                path = f"{prefix}{_ARROW}{name}"
                if path in self._known_paths or not callable(attributes[name]):
                    values[path] = attributes[name]
            if isinstance(holder, nn.Module):
                for name, buffer in compat.buffers_of(holder).items():
                    values[f"{prefix}{_ARROW}{name}{_BUFFER}"] = buffer
        return values

    def _place(self, path: str) -> tuple[dict[str, Any], str]:
        """Returns the table that holds the value at `path`, and its name there."""
        prefix, _, name = path.rpartition(_ARROW)
        if name.endswith(_BUFFER):
            return compat.buffers_of(self._holders[prefix]), name.removesuffix(_BUFFER)
        return vars(self._holders[prefix]), name

    def _replace(self, present: Values, wanted: Values) -> None:
        for path in present.keys() - wanted.keys():
            table, name = self._place(path)
            del table[name]
        for path, value in wanted.items():
            if value is not present.get(path, _ABSENT):
                table, name = self._place(path)
                table[name] = value


def _common_holders(group: Group, holders: dict[str, object]) -> dict[str, Any]:
    """Returns those that have the same path and class on all ranks. Collective."""
    differing = _differing(group, {path: type(x).__qualname__ for path, x in holders.items()})
    if differing:
        warn(
            f"the ranks have different kinds of object in {min(differing).lstrip('.')}, which "
            'per_rank_batches="separate" cannot send; the result is wrong if it depends on them'
        )
    return {path: x for path, x in holders.items() if path not in differing}


def _is_comparable(value: Any) -> bool:
    return not isinstance(value, Tensor) or is_data(value)


def _differing(group: Group, values: Values) -> set[str]:
    """Returns the paths at which the ranks have different values. Collective."""
    local = sorted(describe_batch(values).items())
    if not group.compare(values=local):
        return set()
    by_rank = list(map(set, group.objects(local)))
    return {path for path, _ in set.union(*by_rank) - set.intersection(*by_rank)}


def _copy(values: Values, shares_tensors: bool) -> Values:
    packed = pack(values, _WHAT)
    tensors = [x if shares_tensors or x.requires_grad else x.clone() for x in packed.tensors]
    return dict(packed.unpack(tensors))


def _from_owner(group: Group, owner: int, values: Values, device: torch.device) -> Values:
    """Returns the owner's `values`. The owner keeps its tensors, which may change in place."""
    sent = pack(values, _WHAT, to_send=True) if group.rank == owner else None
    received = broadcast(group, owner, sent, device)
    for i, x in enumerate(received.tensors):
        if x.requires_grad:  # it is usually left from the previous step, and never read
            x.register_hook(_refuse_gradient)
        elif sent:
            received.tensors[i] = sent.tensors[i]
    return dict(received.unpack())


def _without_graph(_path: str, x: Tensor) -> Tensor:
    if x.grad_fn is None:
        return x
    leaf = x.detach().requires_grad_()
    leaf.register_hook(_refuse_gradient)
    return leaf


def _refuse_gradient(grad: Tensor | None) -> None:
    if grad is not None:
        raise UnsupportedError(
            'with per_rank_batches="separate", a tensor that was in an attribute of the model '
            "before a call cannot get a gradient through that call; pass it as an argument"
        )
