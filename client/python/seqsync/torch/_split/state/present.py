"""Finds what has changed in the script's state since a call returned.

    y = model(x)
    router.stage = "recompute"      # a checkpoint reads it, as a hook or an autograd function may
    y.sum().backward()

Note [Present state]
The plain run has one state, and a backward pass finds in it all that has happened since the call:
the script's writes, later calls, and other backward passes. A turn keeps the state in which its
forward pass has ended, since that has its shards. So before each backward pass and derivative, the
owner sends what has changed, without asking who has written it or who will read it:

    a value in a container      is sent if it is another object than it was at the return
    a small buffer              is always sent, since a comparison would wait for the GPU
    any other tensor            is sent if PyTorch has counted a write, or another pass may write
    a removed hook              is sent as its position, since the ranks have other keys for it

A new closure, hook or module cannot be sent. Each rank then takes its own, as in a forward pass.
That needs a replay, because in a relay the script has not come so far on the other ranks.

turn_state.py makes these changes on all ranks.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import sys
import types
import weakref
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._core.containers import SCALARS
from seqsync.torch._internals import compat
from seqsync.torch._models.call.outputs import LARGE_BYTES
from seqsync.torch._sharded.tensor import Uncomputed
from seqsync.torch._split.outputs import lazy
from seqsync.torch._split.sending import contents, own_device
from seqsync.torch._split.sending.contents import Edit, Items, Key
from seqsync.torch._split.sending.packing import Packed, SentLate, is_dense, pack
from seqsync.torch._split.sending.snapshot import Edits, StateSnapshot, View
from seqsync.torch._split.state.paths import mutables_in, shown
from seqsync.torch._split.state.reach import HOOK_TABLES, SENT_BYTES, Reach
from seqsync.torch._split.state.saved import COPIED_ELEMENTS, SavedState

Joined = tuple[dict[str, torch.Size], Tensor]  # the shapes of some tensors, and all their elements

_awaiting: weakref.WeakSet[Present] = weakref.WeakSet()  # whose backward pass may still come


class Own(enum.Enum):
    """Stands for a value, or for all contents of a container, that cannot be sent."""

    VALUE = 0


class Hooks(NamedTuple):
    """Describes the removal of some hooks from a table of a module."""

    are_kept: list[bool]


class Changes(NamedTuple):
    """Holds what has happened to an owner's state since its call returned, by path."""

    edits: Packed  # in place of an object that all ranks have, it has its path
    values: View  # of arrays, generators and large tensors
    joined: list[Joined]  # the small tensors, so that each dtype needs only one message
    unsent: str | None  # names a place that has `Own.VALUE`


class _Weak:
    """Identifies a value that has tensors, whose graphs may hold the call."""

    def __init__(self, x: object, tensors: list[Tensor]) -> None:
        self._id = id(x)
        self._tensors = list(map(weakref.ref, tensors))

    def found_in(self, by_id: dict[int, object]) -> object:
        is_alive = all(reference() is not None for reference in self._tensors)
        return by_id.get(self._id, self) if is_alive else self


class Present:
    """Follows the script's state after a call has returned. See Note [Present state].

    Args:
        state: What was saved at the call.
        device: That of this rank.
        has_common_hooks: Whether all ranks had equally many hooks in each table at the call.
    """

    def __init__(self, state: SavedState, device: torch.device, has_common_hooks: bool) -> None:
        self._state = state
        self._device = device
        self._has_common_hooks = has_common_hooks
        self._at_return: Edits = {}  # from the contents at the call to those at the return
        self._further: dict[str, Any] = {}  # containers among the arguments, or made by the call
        self._further_paths: dict[int, str] = {}  # by id
        self._writes: dict[str, tuple[weakref.ref[Any], int]] = {}  # at the return
        self._assigned: dict[str, Any] = {}  # the objects inside the latest changes
        self.latest: Changes | None = None
        self.has_later_passes = False  # of any call in turns
        self.is_read_later = False  # The backward pass runs code of the model.
        self._lost: str | None = None  # the path of a changed container that is no longer followed
        self._unsent: list[object] = []  # the values in the latest changes that cannot be sent

    def note_return(self, further: dict[str, Any]) -> None:
        """Begins to follow the saved state, and the `further` objects of the call."""
        _awaiting.add(self)
        self._follow({path: x for path, x in further.items() if not contents.is_opaque(x)})
        for path, now in self._changed().items():
            edit = contents.edit_between(self._at_call(path), now)
            self._at_return[path] = _mapped(_weakly, edit)
        for path, x in (self._state.unsaved | self._state.opaque() | further).items():
            if isinstance(x, Tensor) or (type(x) is np.ndarray and x.size <= COPIED_ELEMENTS):
                self._writes[path] = weakref.ref(x), _stamp(x)

    def _follow(self, containers: dict[str, Any]) -> None:
        self._further = containers
        self._further_paths = {id(x): path for path, x in containers.items()}

    def followed_ids(self) -> Iterable[int]:
        return map(id, self._further.values())

    def let_go_of_graphs(self, followers: Counter[int]) -> None:
        """Stops following the further containers that may hold a result of this call.

        Such a result holds the call, and Python cannot free that cycle. The end of the backward
        pass breaks it, but the script may never run one. If that pass may read a container, this
        waits until only calls refer to it. `followers` counts those by the container's id.
        """
        only_in_table: dict[str, object] = {"": {}}
        unused = sys.getrefcount(only_in_table[""]) - 1
        for path in list(self._further):  # Each container precedes those inside it.
            key = id(self._further[path])
            is_dropped = sys.getrefcount(self._further[path]) - unused <= followers[key]
            if (self.is_read_later and not is_dropped) or not _has_results(self._further[path]):
                continue
            if self.is_read_later and self._has_changed(path):
                self._lost = path
            followers[key] -= 1
            del self._further[path], self._further_paths[key]
        self._at_return = {path: _mapped(_weakly, x) for path, x in self._at_return.items()}

    def _has_changed(self, path: str) -> bool:
        now = contents.read(self._further[path])
        return contents.is_change(contents.edit_between(self._contents_at_return(path, now), now))

    def check_complete(self, call_line: str) -> None:
        """Raises if the backward pass would miss a change."""
        if self._lost:
            raise UnsupportedError(
                f"the backward pass of the call at {call_line} may read {shown(self._lost)}, which "
                "holds a tensor with a graph, and which the script has changed and then dropped "
                "before another call; keep that container in a variable until backward()"
            )

    def end_pass(self, is_last: bool) -> None:
        """Lets go of the latest changes, and after the last backward pass of all containers."""
        self._assigned = {}
        self._unsent = []
        self.latest = None
        for present in list(_awaiting):
            present.has_later_passes = True
        if is_last:
            _awaiting.discard(self)
            self._follow({})

    def target(self, path: str) -> Any:
        """Returns the script's container that gets the changes which a pass has made at `path`."""
        return self._assigned.get(path, self._further.get(path, self._state.target(path)))

    def find_changes(self) -> Changes:
        changed = self._changed()
        self._unsent = []
        edits: dict[str, Any] = {}
        for path in sorted(changed.keys() | self._at_return.keys()):
            if self.target(path) is not None:
                now = changed[path] if path in changed else self._at_call(path)
                edits[path] = self._edit_to_send(path, self._contents_at_return(path, now), now)
        edits = {path: edit for path, edit in edits.items() if edit}
        self._assigned = objects_in(edits, "assigned", self._state)
        self.latest = Changes(self._packed(edits), *self._values(), _unsent(edits))
        return self.latest

    def keeping_unsent_objects(self) -> contextlib.AbstractContextManager[object]:
        """Surrounds a pass for another rank, which runs this rank's new closures and hooks.

        The call has not saved their variables, so this undoes the changes to those.
        """
        if not self._unsent:
            return contextlib.nullcontext()
        reach = Reach(nn.Module(), self._unsent)
        objects = (reach.objects | reach.large).items()
        new = {path: x for path, x in objects if id(x) not in self._state.paths and _is_small(x)}
        return StateSnapshot(new).installed({})

    # Containers

    def _changed(self) -> View:
        further = {path: contents.read(x) for path, x in self._further.items()}
        return self._state.changed_containers() | further

    def _at_call(self, path: str) -> Any:
        """Returns the saved contents of a container. A further one counts as empty."""
        if snapshot := self._state.snapshot_with(path):
            return snapshot.saved[path]
        return {} if isinstance(self._further[path], dict) else []

    def _contents_at_return(self, path: str, now: Any) -> Any:
        values = now.values() if isinstance(now, dict) else now
        by_id = functools.cache(lambda: {id(x): x for x in values})
        edit = self._at_return.get(path, {})
        old = self._at_call(path).copy()
        contents.apply(old, _mapped(lambda x: x.found_in(by_id()) if type(x) is _Weak else x, edit))
        return old

    def _edit_to_send(self, path: str, old: Any, now: Any) -> Edit | Hooks | Own | None:
        edit = contents.ordered_edit_between(old, now)
        if not contents.is_change(edit):
            return None
        if path.endswith(HOOK_TABLES):
            is_removal = self._has_common_hooks and now.keys() < old.keys()
            self._unsent += [hook for key, hook in now.items() if key not in old]
            return Hooks([key in now for key in old]) if is_removal else Own.VALUE
        if isinstance(edit, dict):
            return self._assignments_to_send(path, edit)
        if isinstance(self.target(path), set):  # whose order may differ between the ranks
            edit = Items(False, now)
        if self._can_send(edit.items):
            return edit._replace(dropped=(None,) * len(edit.dropped))
        if (path, None) in self._state.own_work:
            return None
        self._unsent += edit.items
        return Own.VALUE

    def _assignments_to_send(self, path: str, edit: dict[Any, Any]) -> Edit | Own:
        if not self._can_send([*edit, *edit.get(Key.ORDER, ())]):
            return Own.VALUE
        sent = {}
        for key, x in edit.items():
            if self._state.is_left_alone(path, key):
                continue
            if self._can_send([x]):
                sent[key] = x
            elif (path, key) not in self._state.own_work:  # the turn has made its own
                sent[key] = Own.VALUE
                self._unsent.append(x)
        return own_device.hidden_in(sent, self._device)

    def _path_of(self, x: object) -> str | None:
        """Returns the path of an object that the other ranks have too."""
        return self._further_paths.get(id(x)) or self._state.paths.get(id(x))

    def _can_send(self, values: list[Any]) -> bool:
        if SCALARS.issuperset(map(type, values)):
            return True
        try:
            packed = pack(values, "a value", keeps=lambda x: bool(self._path_of(x)) or _is_own(x))
            packed.unpack()
        except Exception:  # its class may raise anything
            return False
        return all(self._path_of(x) or not _is_own(x) for x in packed.tensors + packed.references)

    def _packed(self, edits: dict[str, Any]) -> Packed:
        packed = pack(edits, "an attribute", keeps=lambda x: bool(edits and self._path_of(x)))
        tensors: list[Any] = [self._path_of(x) or _to_send(x) for x in packed.tensors]
        return Packed(packed.data, tensors, [self._path_of(x) or x for x in packed.references])

    # Tensors, arrays and generators

    def _values(self) -> tuple[View, list[Joined]]:
        values: View = {}
        for path, (reference, stamp) in self._writes.items():
            x = reference()
            if x is None or _stamp(x) == stamp:
                continue
            if isinstance(x, np.ndarray):
                values[path] = x
            elif x.grad_fn is None:
                values[path] = lazy.computed(x.detach())
        small: dict[object, dict[str, Tensor]] = defaultdict(dict)
        for path, x in self._state.opaque().items():
            if not isinstance(x, Tensor):
                values[path] = contents.read(x)
            elif x.numel() <= COPIED_ELEMENTS:
                small[x.device, x.dtype][path] = x
                values.pop(path, None)
            elif self.has_later_passes:  # whose writes PyTorch does not count
                values[path] = x.detach()
        return values, list(map(_joined, small.values()))


def before_call() -> None:
    """Tells the earlier calls that another one takes turns before their backward pass."""
    awaiting = list(_awaiting)
    followers = Counter(key for present in awaiting for key in present.followed_ids())
    for present in awaiting:
        present.has_later_passes = True
        present.let_go_of_graphs(followers)


def objects_in(edits: dict[str, Any], prefix: str, state: SavedState) -> dict[str, Any]:
    """Returns the mutable objects that `edits` add to the state, by paths that all ranks share."""
    found: dict[int, tuple[str, Any]] = {}
    for path, edit in sorted(edits.items()):
        values = {"items": tuple(edit.items)} if isinstance(edit, Items) else edit
        for key, value in values.items() if isinstance(values, dict) else ():
            if type(key) in SCALARS and type(value) not in SCALARS and id(value) not in state.paths:
                for inner_path, x in mutables_in(f"{prefix} {path}.{key}", value):
                    found.setdefault(id(x), (inner_path, x))
    return {path: x for path, x in found.values() if id(x) not in state.paths}


def _is_small(x: object) -> bool:
    """Returns False for an object that is too large to copy, or that cannot be written."""
    if isinstance(x, Tensor):
        return is_dense(x) and x.numel() <= COPIED_ELEMENTS and 0 not in x.stride()
    if isinstance(x, np.ndarray):
        return x.flags.writeable and x.size <= COPIED_ELEMENTS
    return not isinstance(x, tuple | frozenset)


def _stamp(x: Tensor | np.ndarray) -> int:
    return compat.write_count(x) if isinstance(x, Tensor) else zlib.crc32(x.tobytes())


def _unsent(edits: dict[str, Any]) -> str | None:
    for path, edit in edits.items():
        if edit is Own.VALUE:
            return shown(path)
        for key, x in edit.items() if isinstance(edit, dict) else ():
            if x is Own.VALUE:
                return shown(f"{path}.{key}")
    return None


def _is_own(x: object) -> bool:
    """Returns whether a copy could not take the place of `x`, although pickle would make one."""
    if isinstance(x, Tensor):
        return not (isinstance(x, Uncomputed) or (type(x) is Tensor and is_dense(x)))
    return isinstance(x, nn.Module | torch.Generator | types.MethodType)


def _to_send(x: Tensor) -> Tensor:
    """Returns `x` as a leaf. A large one will travel only if a pass reads it.

    A later call may leave all normalized weights in attributes. Compiled code needs plain tensors.
    """
    leaf = values = x.detach()
    limit = LARGE_BYTES if x.requires_grad and not compat.uses_compile() else SENT_BYTES
    if not isinstance(x, SentLate) and (isinstance(x, Uncomputed) or x.nbytes > limit):
        source = lazy.Computed(lambda device: lazy.computed(values).contiguous().to(device))
        geometry = torch.empty(x.shape, dtype=x.dtype, device="meta")
        leaf = lazy.LazyTensor.of(source, geometry, x.device)
    return leaf.requires_grad_(x.requires_grad)


def _joined(tensors: dict[str, Tensor]) -> Joined:
    with torch.no_grad():
        elements = torch.cat([x.reshape(-1) for x in tensors.values()])
    return {path: x.shape for path, x in tensors.items()}, elements


def _tensors_in(x: object) -> list[Tensor]:
    if type(x) in SCALARS:
        return []
    return [y for _, y in mutables_in("", x) if isinstance(y, Tensor)]


def _has_results(container: object) -> bool:
    return any(x.grad_fn or isinstance(x, Uncomputed) for x in _tensors_in(container))


def _weakly(x: object) -> object:
    tensors = _tensors_in(x)
    return _Weak(x, tensors) if tensors else x


def _mapped(function: Callable[[Any], Any], edit: Edit) -> Edit:
    if isinstance(edit, Items):
        return edit._replace(items=list(map(function, edit.items)))
    return {key: function(x) for key, x in edit.items()}
