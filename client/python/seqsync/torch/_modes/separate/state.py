"""Lets the ranks of a subgroup compute a call with the buffers and attributes of its owner.

Under DDP, each rank has its own, and a call may both read and write them:

    self.running_mean.lerp_(x.mean(0), 0.1)     # must change on the owner alone
    self.balance_loss = router_loss(x)          # the owner's script adds it to its loss

So each rank puts its own values aside during the call, and again during its backward pass, in
which a checkpoint may repeat a layer. See Note [Lending state] in sending/snapshot.py.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError, warn
from seqsync.torch._core.structure import map_tensors
from seqsync.torch._internals import compat
from seqsync.torch._models.sending import contents, snapshot
from seqsync.torch._models.sending.contents import Key, Names
from seqsync.torch._models.sending.objects import attribute_names, holders_of
from seqsync.torch._models.sending.packing import ValueWatch, broadcast, pack
from seqsync.torch._models.sending.snapshot import StateSnapshot, View
from seqsync.torch._models.sending.values import is_data, is_mutable
from seqsync.torch._modes.separate.unsent import UnsentWatch
from seqsync.torch._transport.group import Group

Place = tuple[str, str]  # the path of a table of attributes or buffers, and a name in it
Values = dict[Place, Any]

_WHAT = "an attribute of the model"
_BUFFERS = " (buffers)"  # follows the path of a module in that of its buffers


class _Attributes(Names):
    """Selects the attributes of an object that a call takes from its owner.

    Callables are left alone, since seqsync wraps methods during a call. That does not hold for the
    `known` names, under which a rank had another kind of value before the call.
    """

    def __init__(self, owner: object) -> None:
        super().__init__(owner, None)
        self.known: set[str] = set()

    def read(self) -> dict[str, Any]:
        table = self.table()
        return {
            name: table[name]
            for name in attribute_names(self.owner)
            if name in self.known or not callable(table[name])
        }


class _BufferTable(Names):
    """Selects the buffers of a module, and leaves their order to the module."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__(module, None)
        self._module = module

    def table(self) -> dict[str, Any]:
        return compat.buffers_of(self._module)


class LentState:
    """Holds the buffers and attributes with which one call runs.

    All ranks of the group must construct it together.
    """

    def __init__(self, model: nn.Module, group: Group, owner: int, device: torch.device) -> None:
        self._model = model
        holders = holders_of(model)
        self.unsent = UnsentWatch(holders)
        self._holders = _common_holders(group, holders)
        self._tables = _tables_of(self._holders)
        own = _values_in(StateSnapshot(self._tables).saved)
        data = {place: value for place, value in own.items() if is_data(value)}
        differing = self._compare(group, data)
        self._mark_known(own.keys() | differing)

        self._values = {place: value for place, value in own.items() if place not in differing}
        mutable = {place: x for place, x in self._values.items() if place in data and is_mutable(x)}
        self._values |= _copy(mutable, shares_tensors=group.rank == owner)
        if differing:
            wanted = {place: value for place, value in data.items() if place in differing}
            self._values |= _from_owner(group, owner, wanted, device)
            for place, value in _values_in(StateSnapshot(self._tables).saved).items():
                if place not in data:  # such as a logger where another rank has None
                    self._values.setdefault(place, value)
        self._initial = self._values
        self._containers = {
            place: ValueWatch(value, _WHAT)
            for place, value in self._values.items()
            if not isinstance(value, Tensor) and is_mutable(value) and is_data(value)
        }

    def _compare(self, group: Group, data: Values) -> set[Place]:
        """Returns the places of `data` that differ, and warns of other attributes. Collective."""
        compared: dict[Any, Any] = dict(data)
        for name, inside in self.unsent.attributes().items():
            compared[name] = {path: x for path, x in inside.items() if _is_comparable(x)}
        differing = snapshot.differing(group, snapshot.descriptions_of(compared))
        places = {place for place in differing if isinstance(place, tuple)}
        for name in sorted(differing - places):
            warn(
                f'the ranks differ in {name}, which per_rank_batches="separate" cannot send, as '
                "it holds more than tensors, arrays and scalars; the result is wrong if it depends "
                "on that"
            )
        return places

    def _mark_known(self, places: set[Place]) -> None:
        for path, name in places:
            if isinstance(table := self._tables[path], _Attributes):
                table.known.add(name)

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Puts the call's values into the model, and afterwards those of this rank again."""
        view: View = {path: {} for path in self._tables}
        for (path, name), value in self._values.items():
            view[path][name] = value
        own = StateSnapshot(self._tables)  # keeping it would keep the graphs of earlier calls
        view = {path: x for path, x in view.items() if contents.edit_between(own.saved[path], x)}

        def save_end(swap: snapshot.Swap) -> None:
            self._values = _values_in(own.saved | swap.end)

        with own.installed(view, before_undo=save_end):
            yield

    def changes(self) -> Values:
        """Returns the values that the call has assigned, and the containers that it has changed."""
        changed = {}
        for place, value in sorted(self._values.items()):
            watch = self._containers.get(place)
            if self._is_assigned(place) or (watch and watch.has_changed()):
                changed[place] = value
        return changed

    def _is_assigned(self, place: Place) -> bool:
        return self._values[place] is not self._initial.get(place, Key.ABSENT)

    def keep(self, changes: Values) -> None:
        """Writes `changes`, whose tensors are now whole, into the owner's model."""
        for (path, name), value in changes.items():
            table = self._tables[path]
            if self._is_assigned((path, name)) or isinstance(value, tuple):
                contents.apply(table, {name: value})
            else:  # the script may hold the container too
                contents.write(contents.read(table)[name], contents.read(value))
        for path, name in self._initial.keys() - self._values.keys():
            contents.apply(self._tables[path], {name: Key.ABSENT})

    def end_forward(self) -> None:
        """Lets go of the graphs of earlier calls, each of which would hold the one before it."""
        if not all(isinstance(holder, nn.Module) for holder in self._holders.values()):
            self._drop_replaced_objects()
        for place, value in self._initial.items():
            if self._values.get(place) is value and is_mutable(value) and is_data(value):
                self._values[place] = map_tensors(value, _without_graph)
        self._initial = {}
        del self.unsent
        self._containers = {}

    def _drop_replaced_objects(self) -> None:
        with self.installed():
            in_use = set(map(id, holders_of(self._model).values()))
        self._holders = {path: x for path, x in self._holders.items() if id(x) in in_use}
        self._tables = {path: self._tables[path] for path in _tables_of(self._holders)}
        self._values = {place: x for place, x in self._values.items() if place[0] in self._tables}


def _tables_of(holders: dict[str, object]) -> dict[str, Names]:
    """Returns the tables of attributes and buffers that this mode lends, by path."""
    tables: dict[str, Names] = {}
    for path, holder in holders.items():
        tables[path] = _Attributes(holder)
        if isinstance(holder, nn.Module):
            tables[path + _BUFFERS] = _BufferTable(holder)
    return tables


def _values_in(view: View) -> Values:
    return {(path, name): x for path, table in view.items() for name, x in table.items()}


def _common_holders(group: Group, holders: dict[str, object]) -> dict[str, Any]:
    """Returns the holders that have the same path and class on all ranks. Collective."""
    kinds = {path: type(x).__qualname__ for path, x in holders.items()}
    differing = snapshot.differing(group, kinds)
    if differing:
        warn(
            f"the ranks have different kinds of object in {min(differing).lstrip('.')}, which "
            'per_rank_batches="separate" cannot send; the result is wrong if it depends on them'
        )
    return {path: x for path, x in holders.items() if path not in differing}


def _is_comparable(value: Any) -> bool:
    return not isinstance(value, Tensor) or is_data(value)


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
