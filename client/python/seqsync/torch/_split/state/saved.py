"""Gives each turn the attributes, buffers and variables that its owner had at the call.

    self.calls += 1                     # must count once, and only on the owner
    self.balance_loss = loss_of(x)      # the owner's script adds it to its loss

A rank saves them when it makes the call, and sends those that differ between the ranks. Each pass
runs on the owner's values, and is undone afterwards. Only the owner then repeats its changes.

What a pass starts on this rank, such as the transfer of a block of weights, is not undone.
See Note [Lending state] in sending/snapshot.py.
"""

from __future__ import annotations

import contextlib
import functools
import pickle
import weakref
import zlib
from collections.abc import Iterator, Set
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from seqsync._messages import format_size
from seqsync.errors import UnsupportedError
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat, tree
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.tensor import Sharded
from seqsync.torch._split.sending import contents, own_device, snapshot
from seqsync.torch._split.sending.contents import Edit, Key
from seqsync.torch._split.sending.packing import SentLate, pack
from seqsync.torch._split.sending.snapshot import Edits, StateSnapshot, Swap, View
from seqsync.torch._split.sending.values import is_flat, stable_copy
from seqsync.torch._split.state import other_threads, weight_access
from seqsync.torch._split.state.large.lending import LargeCache, LargeState
from seqsync.torch._split.state.paths import mutables_in, shown
from seqsync.torch._split.state.reach import LASTING, Place, Reach, used_by_thread
from seqsync.torch._split.state.script_code import is_function_of_script
from seqsync.torch._split.waiting.obstacles import CannotUndoError
from seqsync.torch._transport.group import Group

COPIED_ELEMENTS = 1 << 16  # larger tensors are constants, unless the first call changes them
_COPIED_WEIGHT_BYTES = 1 << 31  # the first call may change the weights of a model up to this size
_COPIED_CONSTANT_BYTES = 1 << 30  # with more, a call that may fill a KV cache runs whole

_described = WeakIdKeyDictionary()  # the stamp and the description of each large constant


class Lent(NamedTuple):
    """Holds the values of an owner that another rank may not have."""

    values: dict[str, dict[Any, Any]]  # by the path of their table, and their key
    keys: dict[str, list[Any]]  # all that those tables have
    names: set[str]  # that its code uses
    opaque: View  # generators, and the tensors and arrays that are in no table
    with_graph: list[tuple[str, Any]]  # those that need a gradient or are lazy, by table and key
    owner: int


class SavedState:
    """Saves this rank's state at a call, so that passes can run after the script has gone on.

    Args:
        reach: Where the state is.
        changing: What the method of that name has returned last. None at a model's first call.
        cache: What earlier calls have left for the large containers.
        may_decode: Whether the call may fill a KV cache in the model, unlike earlier calls.
    """

    def __init__(
        self, reach: Reach, changing: set[str] | None, cache: LargeCache, may_decode: bool = False
    ) -> None:
        self._reach = reach
        self._may_decode = may_decode
        self.objects: dict[str, Any] = {}  # that are saved at the call, by path
        self.own_work: set[Place] = set()  # where passes have left objects of this process
        self._constants: dict[str, Tensor] = {}
        self._scalars: dict[str, dict[Any, Any]] = {}  # as the ranks have compared them
        self._differing: set[Any] = set()  # the places at which the ranks have other values
        weights = _addresses_of_weights(reach)
        for path, x in reach.objects.items():
            is_container = type(x) is dict or not contents.is_opaque(x)
            if is_container or _is_copied(x, weights, path in (changing or ())):
                self.objects[path] = x
            elif isinstance(x, Tensor) and _is_copied(x, weights, True):
                self._constants[path] = x
        self.large = LargeState(reach, cache, self.objects.values())
        for path, x in self.large.unsent.items():
            if _is_copied(x, weights, True):
                (self.objects if path in (changing or ()) else self._constants)[path] = x
        if may_decode:
            self._constants |= {
                k: x for k, x in reach.unsent.items() if _is_copied(x, weights, True)
            }
        self._unsent = [weakref.ref(x) for x in reach.unsent.values()]
        reach.objects = {}  # some have a graph
        reach.unsent = {}
        self._add_weights(changing or set())
        self._snapshot = StateSnapshot(self.objects)
        self._paths = {id(x): path for path, x in self._snapshot.containers.items()}
        for path, x in self._snapshot.containers.items():
            if type(x) is contents.AllNamesBut:
                self._paths[id(x.table())] = path
        self._on_host = self._host_copies(is_first_call=changing is None)

    def _host_copies(self, is_first_call: bool) -> dict[str, Tensor]:
        """Copies the tensors that seem to be constant, in case a pass changes one of them."""
        if not (is_first_call or self._may_decode):
            return {}
        copied = {path: x for path, x in self._constants.items() if _may_be_statistic(x)}
        if torch.cuda.is_initialized():  # a large container in host memory may be a data set
            copied = {k: x for k, x in copied.items() if x.is_cuda or k not in self.large.unsent}
        size = sum(x.nbytes for x in copied.values())
        if self._may_decode and size > _COPIED_CONSTANT_BYTES:
            raise UnsupportedError(
                f"the model keeps {format_size(size)} of tensors beside its weights, which may "
                "be a KV cache, and a turn would have to copy them"
            )
        if self._may_decode:  # integers may be counts, such as those of a confusion matrix
            if sum(x.nbytes for x in self._constants.values()) <= _COPIED_CONSTANT_BYTES:
                copied = self._constants.copy()
        if is_first_call and sum(x.nbytes for x in self._weights.values()) <= _COPIED_WEIGHT_BYTES:
            copied |= self._weights
        return {path: x.detach().to("cpu", copy=True) for path, x in copied.items()}

    def unsaved_writes(self, inputs: object) -> list[int] | None:
        """Counts the writes that `restore` cannot undo, or returns None if PyTorch hides them."""
        unsent = (x for reference in self._unsent if (x := reference()) is not None)
        large = [*self._constants.values(), *unsent, *self._weights.values()]
        if any(x.is_inference() for x in large):
            return None
        return list(map(compat.write_count, (*large, *tensors_of([inputs]).values())))

    def restore(self) -> None:
        """Undoes what a failed call outside a turn has done to the saved objects."""
        self._snapshot.load({}, changed=self._snapshot.changes())
        self.large.restore()

    def _add_weights(self, changing: set[str]) -> None:
        """Saves the weights that calls are known to change, and watches the others.

        A call may update a momentum encoder, or normalize its weights.
        """
        named = self._reach.weights
        weight_access.watch(named.values())
        self.weights = weight_access.WeightsAtCall(named)
        self._weights: dict[str, Tensor] = {}  # that are constant so far
        for path, p in self._reach.resting_weights().items():
            (self.objects if path in changing else self._weights)[path] = p

    # What the ranks send

    def to_lend(self, group: Group, device: torch.device) -> Lent:
        """Returns this rank's values at the places where the ranks differ. Collective."""
        reach = self._reach
        flat, with_graph = _flat_and_with_graph(reach.data)
        generators = {
            path: self._snapshot.saved[path]
            for path, x in self._snapshot.opaque.items()
            if isinstance(x, contents.GENERATORS)
        }
        loose = {path: self._snapshot.saved[path] for path in reach.loose if path in self.objects}
        scalars = {
            path: values and own_device.hidden_in(values, device)
            for path, values in reach.scalars.items()
        }
        digests: dict[Any, object] = {path: repr(values) for path, values in scalars.items()}
        copies: dict[int, Any] = {}
        data = {place: stable_copy(x, copies) for place, x in reach.data.items()}
        digests.update(flat)
        digests.update(self._descriptions(data, without={*flat, *with_graph}))
        digests.update(self.large.digests(group.rank))
        digests.update({path: _digest(state) for path, state in generators.items()})
        digests.update(snapshot.descriptions_of(loose))
        places = snapshot.differing(group, digests).union(with_graph)
        self.large.exchange(group, places)
        self._differing = places
        self._scalars = scalars

        values = {path: scalars[path] for path in scalars if path in places}
        for place in places:
            if isinstance(place, tuple) and place[0] in scalars:
                own = {place[1]: data[place]} if place in reach.data else {}
                values[place[0]] = values.get(place[0], {}) | own
        keys = {path: list(filter(_is_name, self._snapshot.saved[path])) for path in values}
        opaque = {path: x for path, x in (generators | loose).items() if path in places}
        self._let_go_of(with_graph)
        return Lent(values, keys, reach.names if values else set(), opaque, with_graph, group.rank)

    def obstacle(self, group: Group | None) -> str | None:
        """Says why turns would change what the script or its threads see. It follows `to_lend`.

        With a `group`, it is collective, and also compares the values that threads read.
        """
        reach = self._reach
        lent = [place for place in reach.read_by_threads if place in self._differing]
        if group:
            own = [place for place in reach.read_by_threads if place[0] in self._differing]
            places = sorted(set().union(*group.objects(own)))
            values = {(x, key): repr(self._scalars.get(x, {}).get(key)) for x, key in places}
            lent += sorted(snapshot.differing(group, values).intersection(own))
        path = self.large.conflict() or next((f"{path}.{key}" for path, key in lent), None)
        return reach.obstacle or (path and used_by_thread(path))

    def _descriptions(self, data: dict[Place, Any], without: set[Place]) -> dict[Place, str]:
        """Returns a text for each mutable value, by which the ranks compare it.

        A large constant, such as a table of positions, is read again only after a write that
        PyTorch has counted. For other writes, see Note [Missed state] in reach.py.
        """
        data = {place: x for place, x in data.items() if place not in without}
        constants = {id(x) for x in self._constants.values() if not x.is_inference()}
        found = {}
        for place, x in data.items():
            stamp, text = _described.get(x, (None, "")) if id(x) in constants else (None, "")
            if text and stamp == _stamp(x):
                found[place] = text
        new = {place: x for place, x in data.items() if place not in found}
        for place, text in snapshot.descriptions_of(new).items():
            x = new[place]
            found[place] = text
            if id(x) in constants:
                _described[x] = _stamp(x), text
        return found

    def _let_go_of(self, with_graph: list[tuple[str, Any]]) -> None:
        """Drops the saved values that have a graph, now that they are lent.

        Each graph would keep the call that has made it, and so all calls before that one.
        """
        for path, key in with_graph:
            x = self._reach.data[path, key]
            self._reach.data[path, key] = None
            if id(x) not in self._paths:
                self._snapshot.saved[path][key] = None
            for _, inner in mutables_in("", x):
                if id(inner) in self._paths:
                    self._snapshot.saved[self._paths[id(inner)]].clear()

    def view_of(self, lent: Lent, is_own: bool, device: torch.device) -> tuple[View, View]:
        """Returns the state that `lent` stands for, and the new objects in it, by path.

        The owner takes only the copies of tensors with a graph, which are leaves.
        """
        left_alone = self._reach.left_alone
        view: View = {}
        if not is_own:
            saved = self._snapshot.saved
            view = {k: x for k, x in lent.opaque.items() if k in saved and _fits(x, saved[k])}
        new_objects: View = {}
        of_own_hooks = self._reach.names - lent.names  # which only this rank has, and still runs
        for path, values in lent.values.items():
            if path not in self._snapshot.containers:
                continue
            self._follow_names(path, values.keys())
            table = view[path] = dict(self._snapshot.saved[path])
            for key in set(self._own_keys(path)).difference(lent.keys[path], of_own_hooks):
                table.pop(key, None)
            for key, value in values.items():
                if (path, key) in left_alone or (is_own and (path, key) not in lent.with_graph):
                    continue
                inside = dict(mutables_in(f"{path}.{key}", value))
                own_path = self._paths.get(id(table.get(key)))
                if own_path and type(table[key]) is type(value):  # it may have other names
                    view[own_path] = contents.read(inside.pop(f"{path}.{key}"))
                else:
                    table[key] = own_device.restored(value, device)
                new_objects |= inside
        large_view, replaced, in_large = self.large.view_of(lent.owner, is_own, device)
        for (path, key), x in replaced.items():
            if path in self._snapshot.containers and (path, key) not in left_alone:
                view.setdefault(path, dict(self._snapshot.saved[path]))[key] = x
        return view | large_view, new_objects | in_large

    def _follow_names(self, path: str, lent: Set[str]) -> None:
        """Saves the variables that only the owner's code names, so that their lending is undone."""
        table = self._snapshot.containers[path]
        if type(table) is contents.Names and table.names is not None:
            new = sorted(lent - set(table.names))
            table.names = [*table.names, *new]
            self._snapshot.saved[path] |= contents.Names(table.owner, new).read()

    def _own_keys(self, path: str) -> list[Any]:
        """Returns the keys of a table whose values could have been sent."""
        data = (key for key in self._snapshot.saved[path] if (path, key) in self._reach.data)
        large = (key for x in self._reach.places.values() for table, key in x if table == path)
        return [*self._reach.scalars.get(path, ()), *data, *large]

    # The passes

    @contextlib.contextmanager
    def installed(self, view: View, with_opaque: bool = True) -> Iterator[tuple[View, Edits]]:
        """Puts `view` in place for a pass, and afterwards the script's present state again.

        On exit, the result has the state at the end of the pass, and what the pass has changed.
        Without `with_opaque`, the pass works on the script's own tensors and generators.
        """
        writes = compat.write_counts(self._constants | self._weights)
        self._save_hook_tables()
        view, large_view = self._divided(view)
        end: View = {}
        edits: Edits = {}
        assignments: list[other_threads.Assignment] = []
        has_failed = False

        def collect_edits(swap: Swap) -> None:
            self._keep_assignments(assignments, view, swap)
            for path, edit in self._snapshot.edits(view, swap.end).items():
                start = self._snapshot.contents_in(view, path)
                if result := self._without_own_work(path, start, edit, swap, has_failed):
                    edits[path] = result
            end.update(swap.end)
            self._take_hook_tables()  # the hooks that a pass has added stay

        installed = self._snapshot.installed(view, with_opaque, before_undo=collect_edits)
        large = self.large.installed(large_view, with_opaque, end, edits)
        with other_threads.held_back(), installed as swap, other_threads.noting(assignments):
            with large, weight_access.following(self._weights.values()) as data_writes:
                try:
                    yield end, edits
                except Exception:  # after which the call may begin again
                    has_failed = True
                    self._check_constants(writes, data_writes, swap.own)
                    raise
            self._check_constants(writes, data_writes, swap.own)

    def _save_hook_tables(self) -> None:
        """Saves the tables that have got their first hook since the call. Most never get one."""
        for path, table in self._take_hook_tables().items():
            self._snapshot.add(path, table, {})

    def _take_hook_tables(self) -> dict[str, Any]:
        tables = self._reach.without_hooks
        filled = [path for path, x in tables.items() if x] if any(tables.values()) else []
        return {path: tables.pop(path) for path in filled}

    def _divided(self, view: View) -> tuple[View, View]:
        """Returns `view` without the large containers and their entries, and the rest of it."""
        large = {path: x for path, x in view.items() if path in self.large.snapshot.saved}
        return {path: x for path, x in view.items() if path not in large}, large

    def _keep_assignments(
        self, assignments: list[other_threads.Assignment], view: View, swap: Swap
    ) -> None:
        """Moves what other threads have assigned from the state of the pass to the script's."""
        for table, name, value in assignments:
            path = self._paths.get(id(table))
            if path is None:
                continue
            saved: dict[str, Any] = self._snapshot.saved[path]
            swap.own.setdefault(path, saved.copy())[name] = value
            end = swap.end.setdefault(path, saved.copy())
            if end.get(name, Key.ABSENT) is value:
                start = self._snapshot.contents_in(view, path)
                contents.apply(end, {name: start.get(name, Key.ABSENT)})

    def to_keep(self, end: View) -> View:
        """Returns what `keep` needs. The containers would keep the shards of the pass alive."""
        paths = *self._snapshot.opaque, *self.large.snapshot.opaque
        return {path: end[path] for path in paths if path in end}

    def keep(self, end: View) -> None:
        """Gives the script's tensors and generators their values at the `end` of its own pass."""
        end, large_end = self._divided(end)
        self._snapshot.load(end)
        self.large.snapshot.load(large_end)
        self._on_host = {}
        self.weights.begin(excluded=self._snapshot.opaque)

    def target(self, path: str) -> Any:
        """Returns the script's container that gets the changes which a pass has made at `path`."""
        return self._snapshot.containers.get(path, self.large.snapshot.containers.get(path))

    def _without_own_work(
        self, path: str, start: Any, edit: Edit, swap: Swap, has_failed: bool
    ) -> Edit | None:
        """Returns the part of `edit` that is a result of the call. The rest stays on this rank."""

        def is_own(x: object) -> bool:
            # A failed pass has had no chance to remove the hooks that it has added for itself.
            return _is_own_work(x) and not (has_failed and is_function_of_script(x))

        if isinstance(edit, contents.Items):
            if not any(map(is_own, (*start, *edit.items))):
                return edit if contents.is_change(edit) else None
            lasting: Edit = edit
        else:
            lasting = {
                key: x
                for key, x in edit.items()
                if str(key).startswith(LASTING) or is_own(x) or is_own(start.get(key))
            }
        keys = lasting if isinstance(lasting, dict) else [None]
        self.own_work.update((path, key) for key in keys)
        for view in (swap.own, swap.end):
            view.setdefault(path, self._snapshot.saved[path].copy())
        contents.apply(swap.own[path], lasting)
        if isinstance(lasting, contents.Items):
            contents.apply(self._snapshot.saved[path], lasting)
            return None
        # Fabric lends a module another `forward`, which takes itself out. All turns need it.
        for_later_turns = {key: x for key, x in lasting.items() if key != "forward"}
        contents.apply(self._snapshot.saved[path], for_later_turns)
        assert isinstance(edit, dict)
        return {key: x for key, x in edit.items() if key not in lasting}

    # For the changes after the call; see Note [Present state] in present.py

    def snapshot_with(self, path: str) -> StateSnapshot | None:
        return next((x for x in (self._snapshot, self.large.snapshot) if path in x.saved), None)

    def changed_containers(self) -> View:
        self._save_hook_tables()
        return self._snapshot.changes(with_opaque=False) | self.large.changed_containers()

    def opaque(self) -> dict[str, Any]:
        """Returns the tensors, arrays and generators whose values are saved, by path."""
        return self._snapshot.opaque | self.large.snapshot.opaque

    @functools.cached_property
    def unsaved(self) -> dict[str, Any]:
        """Has the objects that a snapshot gets only once a pass changes them, by path."""
        return self._constants | self.large.inner_objects()

    def is_left_alone(self, path: str, key: object) -> bool:
        return str(key).startswith(LASTING) or (path, key) in self._reach.left_alone

    @functools.cached_property
    def named(self) -> dict[str, Any]:
        """Has the objects to which a new value may refer, by path."""
        named = self._constants | self._reach.weights | self._reach.large
        for path, x in self.objects.items():
            if isinstance(x, contents.Names):
                named |= {f"object {path}": x.owner, f"attributes {path}": x.table()}
            else:
                named[path or "attributes"] = x
        for module in self._reach.modules:
            if (found := self._paths.get(id(vars(module)))) is not None:
                named[f"object {found}"] = module
        return named

    @functools.cached_property
    def paths(self) -> dict[int, str]:
        """Has the path of each `named` object, by its id."""
        return {id(x): path for path, x in self.named.items()}

    # Weights and large tensors

    def changing(self) -> set[str]:
        """Returns the paths of the weights and large tensors that are copied."""
        tensors = {path: x for path, x in self._snapshot.opaque.items() if isinstance(x, Tensor)}
        return {
            path
            for path, x in tensors.items()
            if x.numel() > COPIED_ELEMENTS or type(x) is nn.Parameter or path in self.large.unsent
        }

    def _check_constants(
        self, writes: dict[str, int], data_writes: weight_access.DataWrites, present: View
    ) -> None:
        """Starts to save the weights and large tensors that a pass has changed.

        They were assumed to be constant. Only the first pass has their earlier values, so a change
        that begins in a later pass raises.
        """
        on_host = self._on_host
        if not self._may_decode:
            self._on_host = {}
        is_unwritten = compat.write_counts(self._constants | self._weights) == writes
        if is_unwritten and not (on_host or data_writes.has_uses):
            return
        for tensors in (self._constants, self._weights):
            for path, x in list(tensors.items()):
                is_written = compat.write_count(x) != writes[path] or data_writes.has_written(x)
                if path in on_host and tensors is self._constants:  # `.data` of a codebook
                    is_written |= not _are_equal(x.cpu(), on_host[path])
                if is_written and path not in on_host:
                    raise _cannot_undo(path, is_weight=tensors is self._weights)
                if is_written:
                    present[path] = on_host[path].to(x.device)
                    self._snapshot.add(path, tensors.pop(path), present[path])


def _cannot_undo(path: str, is_weight: bool) -> UnsupportedError:
    if is_weight:
        assert running.turn
        return CannotUndoError(
            f"a pass of the call at {running.turn.line} has changed the weight {shown(path)}, and "
            "would do so once for each batch of the group; change it before the call or after "
            "backward()"
        )
    return CannotUndoError(
        f"the model has changed {shown(path)} in place, which has over {COPIED_ELEMENTS} "
        "elements and was constant so far, so that change cannot be undone on the ranks that have "
        "another batch; assign a new tensor instead"
    )


def _fits(new: Any, old: Any) -> bool:
    """Returns whether the contents `new` can be written in the place of `old`."""
    if type(new) is not type(old):
        return False
    is_array = isinstance(new, Tensor | np.ndarray)
    return not is_array or (new.shape, new.dtype) == (old.shape, old.dtype)


def _stamp(x: Tensor) -> tuple[int, int]:
    return compat.write_count(x), x.data_ptr()


def _is_name(key: object) -> bool:
    return isinstance(key, str | int | float | None)


def _are_equal(x: Tensor, y: Tensor) -> bool:
    if x.itemsize == 1:  # float8 lacks most operators
        return x.view(torch.uint8).equal(y.view(torch.uint8))
    return x.equal(y) or bool(((x == y) | (x.isnan() & y.isnan())).all())


def _may_be_statistic(x: Tensor) -> bool:
    """Returns whether the first call keeps a copy of the large tensor `x`.

    Quantized weights may be buffers, and are too large to copy. If a pass does write to a tensor
    without a copy, and PyTorch counts that write, `_check_constants` raises.
    """
    return x.is_floating_point() and x.itemsize > 1


def _addresses_of_weights(reach: Reach) -> set[int]:
    weights = tree.tensors_in(tree.parameter_tables(reach.modules))
    return {p.data_ptr() for p in weights if type(p) is nn.Parameter}


def _is_copied(x: Any, weights: set[int], at_any_size: bool) -> bool:
    """Returns whether the values of `x` are saved and put back.

    A block swapper keeps weights in pinned tensors, and an expanded tensor cannot be written.
    """
    if isinstance(x, np.ndarray):
        return x.flags.writeable and x.size <= COPIED_ELEMENTS
    if not isinstance(x, Tensor):
        return True
    if isinstance(x, SentLate):  # a pass gets a stand-in
        return False
    if x.is_inference() and not torch.is_inference_mode_enabled():  # so it cannot be written
        return False
    if x.requires_grad or 0 in x.stride() or x.data_ptr() in weights:
        return False
    is_pinned = torch.cuda.is_initialized() and x.is_pinned()
    return not is_pinned and (at_any_size or x.numel() <= COPIED_ELEMENTS)


def _is_own_work(value: object) -> bool:
    """Returns whether `value` belongs to this process, as a future, a hook or a weight does.

    The write of such a value is not undone. If it was a result of the call after all, it has the
    effects of a missed write. See Note [Missed state] in reach.py.
    """
    if value is Key.ABSENT or isinstance(value, int | float | str | None):
        return False
    if callable(value):
        return True
    try:
        packed = pack(value, "a value")
    except UnsupportedError:
        return True
    if Sharded in map(type, packed.tensors):  # such as a cache that knows its module
        return False
    return any(
        isinstance(x, nn.Module | nn.Parameter) for x in (*packed.tensors, *packed.references)
    )


def _flat_and_with_graph(data: dict[Place, Any]) -> tuple[dict[Place, str], list[Place]]:
    """Returns the text of each flat value, and the places of those that are always sent."""
    flat = {place: repr(x) for place, x in data.items() if is_flat(x)}
    return flat, [place for place, x in data.items() if place not in flat and _has_graph(x)]


def _has_graph(value: object) -> bool:
    """Counts a lazy tensor too, since its owner must use the same stand-in as the other ranks."""
    tensors = (x for _, x in mutables_in("", value) if isinstance(x, Tensor))
    return any(x.requires_grad or isinstance(x, SentLate) for x in tensors)


def _digest(state: Any) -> int:
    return zlib.crc32(state.numpy().tobytes() if isinstance(state, Tensor) else pickle.dumps(state))
