"""Gives each turn the attributes, buffers and variables that its owner had at the call.

    self.calls += 1                     # must count once, and only on the owner
    self.balance_loss = loss_of(x)      # the owner's script adds it to its loss

A rank saves them when it makes the call, and sends those that differ between the ranks. Each pass
runs on the owner's values, and is undone afterwards. Only the owner then repeats its changes.

What a pass starts on this rank, such as the transfer of a block of weights, is not undone.
"""

from __future__ import annotations

import contextlib
import pickle
import zlib
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from seqsync.errors import UnsupportedError
from seqsync.torch._core.consistency.descriptions import describe_batch
from seqsync.torch._internals import compat
from seqsync.torch._models.sending import contents, own_device
from seqsync.torch._models.sending.contents import Edit, Key
from seqsync.torch._models.sending.packing import pack
from seqsync.torch._sharded.call import running
from seqsync.torch._split.state import weight_access
from seqsync.torch._split.state.reach import Reach, mutables_in
from seqsync.torch._transport.group import Group

_COPIED_ELEMENTS = 1 << 16  # larger tensors are constants, unless the first call changes them
_COPIED_WEIGHT_BYTES = 1 << 31  # the first call may change the weights of a model up to this size

# These attributes stay with the hooks that they stand for. transformers would add its own again.
_LASTING = "_seqsync", "_output_capturing_hooks_installed"

View = dict[str, Any]  # contents, by path; where it has none, those at the call count
Edits = dict[str, Edit]

_described = WeakIdKeyDictionary()  # the stamp and the description of each large constant


class Lent(NamedTuple):
    """The values of an owner that another rank may not have."""

    values: dict[str, dict[Any, Any]]  # by the path of their table, and their key
    keys: dict[str, list[Any]]  # all that those tables have
    generators: View
    with_graph: list[tuple[str, Any]]  # those that need a gradient, by table and key


class SavedState:
    """This rank's state at a call.

    Args:
        reach: Where the state is.
        changing: The paths of large tensors that calls change. None at a model's first call.
    """

    def __init__(self, reach: Reach, changing: set[str] | None) -> None:
        self._reach = reach
        self._containers: dict[str, Any] = {}
        self._opaque: dict[str, Any] = {}
        self._constants: dict[str, Tensor] = {}
        weights = _addresses_of_weights(reach)
        for path, x in reach.objects.items():
            if not isinstance(x, contents.OPAQUE):
                self._containers[path] = x
            elif _is_copied(x, weights, path in (changing or ())):
                self._opaque[path] = x
            elif isinstance(x, Tensor) and _is_copied(x, weights, True):
                self._constants[path] = x
        reach.objects = {}  # some have a graph
        self._add_weights(changing or set())
        self.objects = self._containers | self._opaque
        self._saved: View = {path: contents.read(x) for path, x in self.objects.items()}
        self._paths = {id(x): path for path, x in self._containers.items()}
        self._on_host = None  # copies of the constants, until a pass has shown that they are
        if changing is None:
            floats = {path: x for path, x in self._constants.items() if _may_be_statistic(x)}
            if sum(x.nbytes for x in self._weights.values()) <= _COPIED_WEIGHT_BYTES:
                floats |= self._weights
            self._on_host = {path: x.detach().to("cpu", copy=True) for path, x in floats.items()}

    def _add_weights(self, changing: set[str]) -> None:
        """A call may update a momentum encoder, or normalize its weights."""
        named = self._reach.weights
        weight_access.watch(named.values())
        self.weights = weight_access.WeightsAtCall(named)
        self._weights: dict[str, Tensor] = {}  # that are constant so far
        for path, p in self._reach.resting_weights().items():
            (self._opaque if path in changing else self._weights)[path] = p

    # What the ranks send

    def to_lend(self, group: Group, device: torch.device) -> Lent:
        """Returns this rank's values at the places where the ranks differ. Collective."""
        reach = self._reach
        with_graph = [place for place, x in reach.data.items() if _has_graph(x)]
        generators = {
            path: self._saved[path]
            for path, x in self._opaque.items()
            if isinstance(x, contents.GENERATORS)
        }
        scalars = {
            path: own_device.hidden_in(values, device) for path, values in reach.scalars.items()
        }
        digests: dict[Any, object] = {path: repr(values) for path, values in scalars.items()}
        digests.update(self._descriptions())
        digests.update({path: _digest(state) for path, state in generators.items()})
        differing = _differing(group, digests).union(with_graph)

        values = {path: scalars[path] for path in scalars if path in differing}
        for place in differing:
            if isinstance(place, tuple) and place[0] in scalars:
                own = {place[1]: reach.data[place]} if place in reach.data else {}
                values[place[0]] = values.get(place[0], {}) | own
        keys = {path: list(filter(_is_name, self._saved[path])) for path in values}
        generators = {path: state for path, state in generators.items() if path in differing}
        self._let_go_of(with_graph)
        return Lent(values, keys, generators, with_graph)

    def _descriptions(self) -> dict[tuple[str, Any], str]:
        """A large constant, such as a table of positions, is read only after a counted write."""
        constants = {id(x) for x in self._constants.values()}
        found = {}
        for place, x in self._reach.data.items():
            stamp, text = _described.get(x, (None, "")) if id(x) in constants else (None, "")
            if text and stamp == _stamp(x):
                found[place] = text
        new = {place: x for place, x in self._reach.data.items() if place not in found}
        texts = describe_batch({str(i): x for i, x in enumerate(new.values())})
        for (place, x), text in zip(new.items(), texts.values(), strict=True):
            found[place] = text
            if id(x) in constants:
                _described[x] = _stamp(x), text
        return found

    def _let_go_of(self, with_graph: list[tuple[str, Any]]) -> None:
        """Each graph would keep the call that has made it, and so all calls before that one."""
        for path, key in with_graph:
            x = self._reach.data[path, key]
            self._reach.data[path, key] = None
            if id(x) not in self._paths:
                self._saved[path][key] = None
            for _, inner in mutables_in("", x):
                if id(inner) in self._paths:
                    self._saved[self._paths[id(inner)]].clear()

    def view_of(self, lent: Lent, is_own: bool, device: torch.device) -> tuple[View, View]:
        """Returns the state that `lent` stands for, and the new containers in it, by path.

        The owner takes only the copies of tensors with a graph, which are leaves.
        """
        view: View = (
            {} if is_own else {k: x for k, x in lent.generators.items() if k in self._saved}
        )
        new_objects: View = {}
        for path, values in lent.values.items():
            if path not in self._containers:
                continue
            table = view[path] = dict(self._saved[path])
            for key in set(self._own_keys(path)).difference(lent.keys[path]):
                del table[key]
            for key, value in values.items():
                if is_own and (path, key) not in lent.with_graph:
                    continue
                inside = dict(mutables_in(f"{path}.{key}", value))
                own_path = self._paths.get(id(table.get(key)))
                if own_path and type(table[key]) is type(value):  # it may have other names
                    view[own_path] = contents.read(inside.pop(f"{path}.{key}"))
                else:
                    table[key] = own_device.restored(value, device)
                new_objects |= inside
        return view, {k: x for k, x in new_objects.items() if not isinstance(x, contents.OPAQUE)}

    def _own_keys(self, path: str) -> list[Any]:
        """Returns the keys of a table whose values could have been sent."""
        data = (key for key in self._saved[path] if (path, key) in self._reach.data)
        return [*self._reach.scalars.get(path, ()), *data]

    # The passes

    @contextlib.contextmanager
    def installed(self, view: View, with_opaque: bool = True) -> Iterator[tuple[View, Edits]]:
        """Puts `view` in place for a pass, and afterwards the script's present state again.

        On exit, the result has the state at the end of the pass, and what the pass has changed.
        Without `with_opaque`, the pass works on the script's own tensors and generators.
        """
        opaque = self._opaque if with_opaque else {}
        view = {path: x for path, x in view.items() if with_opaque or path in self._containers}
        writes = {path: compat.write_count(x) for path, x in self._constants.items()}
        writes |= {path: compat.write_count(p) for path, p in self._weights.items()}
        present = self._changed(opaque)
        self._load(view, present)
        end: View = {}
        edits: Edits = {}
        try:
            with weight_access.following(self._weights.values()) as data_writes:
                yield end, edits
            self._check_constants(writes, data_writes, present)
        finally:
            opaque = self._opaque if with_opaque else {}
            end |= self._changed(opaque)
            for path in sorted((end.keys() | view.keys()) - opaque.keys()):
                start = view.get(path, self._saved[path])
                edit = contents.edit_between(start, end.get(path, self._saved[path]))
                if result := self._without_own_work(path, start, edit, (present, end)):
                    edits[path] = result
            self._load(present, end)

    def keep(self, end: View) -> None:
        """Gives the script's tensors and generators their values at the `end` of its own pass."""
        for path, x in self._opaque.items():
            contents.write(x, end[path])
        self.weights.begin(excluded=self._opaque)

    def _changed(self, opaque: dict[str, Any]) -> View:
        view = {path: contents.read(x) for path, x in opaque.items()}
        for path, x in self._containers.items():
            if not contents.holds(x, self._saved[path]):
                view[path] = contents.read(x)
        return view

    def _load(self, wanted: View, present: View) -> None:
        for path in wanted.keys() | present.keys():
            contents.write(self.objects[path], wanted.get(path, self._saved[path]))

    def _without_own_work(
        self, path: str, start: Any, edit: Edit, views: tuple[View, View]
    ) -> Edit | None:
        """Returns the part of `edit` that is a result of the call. The rest stays on this rank."""
        if isinstance(edit, contents.Items):
            is_result = not any(map(_is_own_work, (*start, *edit.items)))
            if is_result:
                return edit if edit.items or not edit.are_appended else None
            lasting: Edit = edit
        else:
            lasting = {
                key: x
                for key, x in edit.items()
                if str(key).startswith(_LASTING) or _is_own_work(x) or _is_own_work(start.get(key))
            }
        for view in views:
            view.setdefault(path, self._saved[path].copy())
        contents.apply(views[0][path], lasting)
        if isinstance(lasting, contents.Items):
            contents.apply(self._saved[path], lasting)
            return None
        # Fabric lends a module another `forward`, which takes itself out. All turns need it.
        contents.apply(self._saved[path], {k: x for k, x in lasting.items() if k != "forward"})
        assert isinstance(edit, dict)
        return {key: x for key, x in edit.items() if key not in lasting}

    # Weights and large tensors

    def changing(self) -> set[str]:
        """Returns the paths of the weights and large tensors that are copied."""
        tensors = {path: x for path, x in self._opaque.items() if isinstance(x, Tensor)}
        return {
            path
            for path, x in tensors.items()
            if x.numel() > _COPIED_ELEMENTS or isinstance(x, nn.Parameter)
        }

    def _check_constants(
        self, writes: dict[str, int], data_writes: weight_access.DataWrites, present: View
    ) -> None:
        """Starts to copy those that a pass has changed, if it has their earlier values."""
        on_host, self._on_host = self._on_host or {}, None
        for tensors in (self._constants, self._weights):
            for path, x in list(tensors.items()):
                is_written = compat.write_count(x) != writes[path] or data_writes.has_written(x)
                if path in on_host and tensors is self._constants:  # `.data` of a codebook
                    is_written |= not _are_equal(x.cpu(), on_host[path])
                if is_written and path not in on_host:
                    raise _cannot_undo(path, is_weight=tensors is self._weights)
                if is_written:
                    self._opaque[path] = self.objects[path] = tensors.pop(path)
                    self._saved[path] = present[path] = on_host[path].to(x.device)


def _cannot_undo(path: str, is_weight: bool) -> UnsupportedError:
    if is_weight:
        return UnsupportedError(
            f"a pass of the call at {running.call_line} has changed the weight {_shown(path)}, and "
            "would do so once for each batch of the group; change it before the call or after "
            "backward()"
        )
    return UnsupportedError(
        f"the model has changed {_shown(path)} in place, which has over {_COPIED_ELEMENTS} "
        "elements and was constant so far, so that change cannot be undone on the ranks that have "
        "another batch; assign a new tensor instead"
    )


def _stamp(x: Tensor) -> tuple[int, int]:
    return compat.write_count(x), x.data_ptr()


def _shown(path: str) -> str:
    return path.removeprefix("function ").replace(" buffers", "").lstrip(".")


def _is_name(key: object) -> bool:
    return isinstance(key, str | int | float | None)


def _are_equal(x: Tensor, y: Tensor) -> bool:
    return bool(x.isclose(y, rtol=0, atol=0, equal_nan=True).all())


def _may_be_statistic(x: Tensor) -> bool:
    """Quantized weights may be buffers, and are too large to copy."""
    return x.is_floating_point() and x.itemsize > 1


def _addresses_of_weights(reach: Reach) -> set[int]:
    weights = (p for module in reach.modules for p in compat.parameters_of(module).values())
    return {p.data_ptr() for p in weights if type(p) is nn.Parameter}


def _is_copied(x: Any, weights: set[int], at_any_size: bool) -> bool:
    """Returns whether the values of `x` are saved and put back.

    A block swapper keeps weights in pinned tensors, and an expanded tensor cannot be written.
    """
    if isinstance(x, np.ndarray):
        return x.flags.writeable and x.size <= _COPIED_ELEMENTS
    if not isinstance(x, Tensor):
        return True
    if x.requires_grad or x.is_inference() or 0 in x.stride() or x.data_ptr() in weights:
        return False
    is_pinned = torch.cuda.is_initialized() and x.is_pinned()
    return not is_pinned and (at_any_size or x.numel() <= _COPIED_ELEMENTS)


def _is_own_work(value: object) -> bool:
    """Returns whether `value` belongs to this process, as a future, a hook or a weight does."""
    if value is Key.ABSENT or isinstance(value, int | float | str | None):
        return False
    if callable(value):
        return True
    try:
        packed = pack(value, "a value")
    except UnsupportedError:
        return True
    return any(
        isinstance(x, nn.Module | nn.Parameter) for x in (*packed.tensors, *packed.references)
    )


def _has_graph(value: object) -> bool:
    return any(isinstance(x, Tensor) and x.requires_grad for _, x in mutables_in("", value))


def _digest(state: Any) -> int:
    return zlib.crc32(state.numpy().tobytes() if isinstance(state, Tensor) else pickle.dumps(state))


def _differing(group: Group, digests: dict[Any, object]) -> set[Any]:
    """Returns the places at which the ranks have different digests, or none. Collective."""
    own = {place: zlib.crc32(str(digest).encode()) for place, digest in digests.items()}
    if not group.compare(state=own):
        return set()
    by_rank = [set(theirs.items()) for theirs in group.objects(own)]
    return {place for place, _ in set.union(*by_rank) - set.intersection(*by_rank)}
