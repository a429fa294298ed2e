"""Carries out what the passes of one turn do with large containers. See Note [Large containers]."""

from __future__ import annotations

import contextlib
import functools
import operator
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._core.containers import SCALARS
from seqsync.torch._internals import compat
from seqsync.torch._models.sending import contents
from seqsync.torch._sharded import operand_log
from seqsync.torch._split.state.large import answers, interception, sizes
from seqsync.torch._split.state.large.answers import Answer, Outline, OwnEntries, Question
from seqsync.torch._split.state.large.channel import EntryChannel
from seqsync.torch._split.state.reach import Reach, mutables_in

# Adds an object to the call's snapshot under a path. The owner applies its changes to a target.
Save = Callable[[str, Any, Any], None]
Methods = dict[str, Callable[..., Any]]

_ENTRIES_IN_ADVANCE = 4096  # more are sent faster in an answer than saved.py compares them
_ENTRIES_PER_QUESTION = 64  # a question takes about as long as sending so many entries


class LentContainers:
    """Gives the passes of one turn the owner's large containers.

    Args:
        save: Adds an object to the snapshot of this rank's call.
        reach: Has found the containers.
        channel: Leads to the other ranks, unless this one runs the passes alone.
        is_own: Whether this rank is the owner.
        device: This rank's device.
    """

    def __init__(
        self,
        save: Save,
        reach: Reach,
        channel: EntryChannel | None,
        is_own: bool,
        device: torch.device,
    ) -> None:
        self.save = save
        self.reach = reach
        self.is_own = is_own
        self.own = OwnEntries()
        self.read_whole: set[str] = set()  # the paths of outermost containers
        self._channel = channel
        self._device = device
        self._lent: dict[int, LentContainer] = {}  # by the id of this rank's container
        self._is_running = False

    def add(self, path: str, x: Any, root: str, is_shared: bool) -> None:
        """Lends the container at `path` through `x`. Unless it `is_shared`, the owner has none."""
        if id(x) in self._lent:
            return
        self.own.containers[path] = x
        table = _LentSet if isinstance(x, set) else _LentTable
        kind = _LentSequence if isinstance(x, list | tuple | deque) else table
        lent = self._lent[id(x)] = kind(self, path, x, root, is_shared)
        if self._is_running:
            lent.begin_pass()

    def answering(self) -> contextlib.AbstractContextManager[None]:
        """Returns a block in which the owner answers the questions of the others."""
        if self._channel and self.is_own and self._lent:
            return self._channel.answering(self.own, self._device)
        return contextlib.nullcontext()

    @contextlib.contextmanager
    def in_pass(self) -> Iterator[None]:
        """Takes over this thread's operations on the containers."""
        self._is_running = True
        try:
            with interception.paused():
                for lent in self._lent.values():
                    lent.begin_pass()
            yield
        finally:
            self._is_running = False
            with interception.paused():
                for lent in self._lent.values():
                    lent.end_pass()

    def ask(self, question: Question, is_shared: bool) -> tuple[Answer, bool]:
        """Returns an answer, and whether it is the owner's. Some entries cannot be sent."""
        if self._channel and is_shared and not self.is_own:
            if data := self._channel.ask(question):
                return answers.decoded(data, self._device), True
        answer = self.own.answer(question)
        if not self.is_own:
            return answer, False
        data = answers.encoded(answer)
        if self._channel:
            self._channel.post(question, data)
        if answer.has_only_scalars():
            return answer, True
        with_graph = [key for key, x in answer.entries.items() if _needing_gradients(x)]
        if data and with_graph:  # the graph of a turn must stay apart from that of the script
            copies = answers.decoded(data, self._device).entries
            answer = Answer(answer.length, answer.entries | {k: copies[k] for k in with_graph})
        return answer, bool(data)


class LentContainer:
    """Makes this rank's container `x` act as the owner's one at `path`, which is inside `root`."""

    def __init__(self, turn: LentContainers, path: str, x: Any, root: str, is_shared: bool) -> None:
        self._turn = weakref.proxy(turn)
        self._path = path
        self._x = x
        self._kind: Any = type(x)
        self._root = root
        self._is_shared = is_shared
        self._asked: set[Question] = set()
        self._length = 0  # of the owner's container, once it has answered
        self._entries: dict[Any, Any] = {}  # of that container, as far as they are known
        self._all_keys: list[Any] | None = None
        self._has_inner_containers = False
        self._own_contents: Any = None  # of `x`, while it holds the owner's
        self._wholes: list[Any] = []  # the contents for each pass that has needed them all
        # The snapshot resets the next two for a repeat, and carries them into the backward pass.
        self._new: Any = {} if isinstance(x, dict) else []
        self._in_use: list[int] = []  # the position of one of `_wholes`, if there is one
        turn.save(f"{path} new", self._new, x)
        turn.save(f"{path} in use", self._in_use, None)

    def begin_pass(self) -> None:
        interception.begin(self._x, self, self._turn.reach.ids_of_data)
        if self._in_use:
            self.whole()

    def end_pass(self) -> None:
        interception.end(self._x)
        own, self._own_contents = self._own_contents, None
        if own is not None:
            contents.write(self._wholes[self._in_use[0]], contents.read(self._x))
            contents.write(self._x, own)

    def attribute(self, name: str) -> Any:
        """Returns what stands for a method or another attribute of the container."""
        has_known_methods = self._kind in interception.BUILT_IN or self._kind is Counter
        if has_known_methods and name != "__class__":
            if callable(getattr(self._kind, name, None)):
                return functools.partial(self._call, name)
        if name == "__class__":  # torch.compile asks for it, and would compile again in each pass
            self._turn.read_whole.add(self._root)
        return getattr(self.whole(), name)

    @compat.uncompiled
    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        if interception.receiver_of(self._x) is not self:  # the model has kept the method
            return getattr(self._x, name)(*args, **kwargs)
        method = self._methods().get(name)
        is_worthwhile = len(self._asked) < 16 + self._length / _ENTRIES_PER_QUESTION
        if method and is_worthwhile and not kwargs:
            with contextlib.suppress(_NeedsWhole):
                return method(*args)
        return getattr(self.whole(), name)(*args, **kwargs)

    def _methods(self) -> Methods:
        """Returns the methods that need only some entries, by their names."""
        raise NotImplementedError

    def _joined(self, keys: list[Any]) -> Any:
        """Returns the contents that the owner's entries with all `keys` and the new ones make."""
        raise NotImplementedError

    def whole(self) -> Any:
        """Returns an ordinary container with all entries. That is `x` itself, if it can change."""
        with interception.paused():
            is_mutable = issubclass(self._kind, interception.MUTABLE)
            if is_mutable:
                interception.end(self._x)
            self._fetch(None)
            assert self._all_keys is not None
            if not is_mutable:
                return self._kind(self._joined(self._all_keys))
            self._own_contents = contents.read(self._x)
            if self._in_use:
                contents.write(self._x, self._wholes[self._in_use[0]])
                return self._x
            contents.write(self._x, self._joined(self._all_keys))
            self._in_use.append(len(self._wholes))
            self._wholes.append(contents.read(self._x))
            # The owner applies edits in the order of their paths, so these follow the new entries.
            self._turn.save(f"{self._path} whole {self._in_use}", self._wholes[-1], self._x)
            return self._x

    def _fetch(self, keys: tuple[Any, ...] | range | None) -> None:
        """Gets the owner's entries with these keys, out of sight of all that observes the pass."""
        question = Question(self._path, keys)
        if question in self._asked or self._all_keys is not None:
            return
        with interception.paused(), compat.with_modes(compat.ActiveModes([], [])):
            operand_log.paused(lambda: self._take(question))

    def _take(self, question: Question) -> None:
        answer, is_of_owner = self._turn.ask(question, self._is_shared)
        if not self._asked:
            self._length = answer.length
        self._asked.add(question)
        for key, entry in answer.entries.items():
            if key not in self._entries:
                is_scalar = type(entry) in SCALARS
                self._entries[key] = entry if is_scalar else self._adopted(key, entry, is_of_owner)
        if question.keys is None:
            self._all_keys = list(answer.entries)
            is_main_part = self._path == self._root or answer.length > sizes.SMALL_ENTRIES
            if (
                is_main_part
                and answer.length <= _ENTRIES_IN_ADVANCE
                and not self._has_inner_containers
            ):
                self._turn.read_whole.add(self._root)

    def _adopted(self, key: Any, entry: Any, is_of_owner: bool) -> Any:
        """Returns the object that the pass gets for an entry, whose changes are now followed."""
        path = answers.path_of_entry(self._path, key)
        if isinstance(entry, Outline):
            self._has_inner_containers = True
            own = self._turn.own.answer(Question(self._path, (key,))).entries.get(key)
            own = self._turn.own.containers.get(path, own)
            inner = own if entry.fits(own) else entry.new()
            self._turn.add(path, inner, self._root, is_of_owner)
            return inner
        entry = interception.as_plain(entry)
        for inner_path, inner in mutables_in(path, entry):
            self._turn.save(inner_path, inner, inner)
        for x in _needing_gradients(entry) if is_of_owner else ():
            x.register_hook(functools.partial(_refuse_gradient, path))
        return entry

    def _owners_length(self) -> int:
        if not self._asked:
            self._fetch(())
        return self._length


class _NeedsWhole(Exception):  # noqa: N818
    """Leaves an operation to the container's own method, which also raises Python's errors."""


class _LentSequence(LentContainer):
    """Lends a list, a tuple or a deque."""

    def _methods(self) -> Methods:
        return {
            "__len__": lambda: len(self._positions()),
            "__getitem__": self._item,
            "__iadd__": self._add,
            "append": lambda entry: self._extend([entry]),
            "extend": self._extend,
        }

    def _joined(self, keys: list[Any]) -> list[Any]:
        return [*(self._entries[i] for i in keys), *self._new]

    def _positions(self) -> range:
        """Returns the positions of the owner's entries and the new ones, as far as they remain."""
        end = self._owners_length() + len(self._new)
        with interception.paused():
            maxlen = Outline.of(self._x).maxlen
        return range(0 if maxlen is None else max(0, end - maxlen), end)

    def _item(self, index: Any) -> Any:
        is_slice = isinstance(index, slice) and self._kind is not deque
        try:
            found = self._positions()[index if is_slice else operator.index(index)]
        except (IndexError, TypeError):
            raise _NeedsWhole from None
        positions = found if isinstance(found, range) else range(found, found + 1)
        length = self._length
        if any(i < length and i not in self._entries for i in positions):
            self._fetch(positions)
        entries = [self._entries[i] if i < length else self._new[i - length] for i in positions]
        entries = list(map(interception.as_plain, entries))
        return self._kind(entries) if is_slice else entries[0]

    def _extend(self, entries: Iterable[Any]) -> None:
        if self._turn.is_own:
            with interception.paused():
                self._turn.own.before_append(self._path)
        new = list(entries)  # which may read this container whole
        if not self._in_use and any(isinstance(x, Tensor) for x in new) and self._is_unmarked():
            self.whole()
        (self._x if self._in_use else self._new).extend(new)

    def _is_unmarked(self) -> bool:
        """Returns whether `torch.stack` would go unnoticed, and no other thread uses the list."""
        if self._kind is not list or interception.is_marked(self._x):
            return False
        reach = self._turn.reach
        is_of_thread = id(reach.large.get(self._root)) in reach.of_threads
        head = list.__getitem__(self._x, slice(1))
        return not is_of_thread and all(isinstance(x, Tensor) for x in head)

    def _add(self, entries: Iterable[Any]) -> Any:
        self._extend(entries)
        return self._x


class _LentTable(LentContainer):
    """Lends a dict or a frozen set."""

    def _methods(self) -> Methods:
        return {
            "__len__": self._count,
            "__contains__": self._has,
            "__getitem__": self._item,
            "__setitem__": functools.partial(operator.setitem, self._new),
            "get": lambda key, default=None: self._item(key) if self._has(key) else default,
            "setdefault": self._set_default,
        }

    def _joined(self, keys: list[Any]) -> Any:
        if isinstance(self._new, list):
            return keys + self._new
        return {key: self._entries[key] for key in keys} | self._new

    def _owner_has(self, key: Any) -> bool:
        if not _is_literal(key):
            raise _NeedsWhole
        self._fetch((key,))
        return key in self._entries

    def _has(self, key: Any) -> bool:
        return (_is_literal(key) and key in self._new) or self._owner_has(key)

    def _count(self) -> int:
        added = [key for key in dict.fromkeys(self._new) if not self._owner_has(key)]
        return self._owners_length() + len(added)

    def _item(self, key: Any) -> Any:
        if self._has(key):
            return self._new[key] if key in self._new else self._entries[key]
        if hasattr(self._kind, "__missing__"):
            return self._kind.__missing__(self._x, key)
        raise KeyError(key)

    def _set_default(self, key: Any, default: Any = None) -> Any:
        return self._item(key) if self._has(key) else self._new.setdefault(key, default)


class _LentSet(_LentTable):
    """Lends a set. Its new members are also in the set itself, where `set(x)` looks for them."""

    _shown: frozenset[Any] = frozenset()

    def _methods(self) -> Methods:
        return super()._methods() | {"add": self._add}

    def _add(self, member: Any) -> None:
        self._show([member])
        self._new.append(member)

    def _show(self, members: list[Any]) -> None:
        missing = {x for x in members if not set.__contains__(self._x, x)}
        self._shown |= missing
        set.update(self._x, missing)

    def _hide(self) -> None:
        set.difference_update(self._x, self._shown)
        self._shown = frozenset()

    def begin_pass(self) -> None:
        self._show(self._new)
        super().begin_pass()

    def end_pass(self) -> None:
        self._hide()
        super().end_pass()

    def _fetch(self, keys: tuple[Any, ...] | range | None) -> None:
        self._hide()
        super()._fetch(keys)
        if keys is not None:  # or else `whole` goes on to fill the set
            self._show(self._new)


def _is_literal(key: object) -> bool:
    """Returns whether `key` has the same text and the same meaning on all ranks."""
    if type(key) is tuple:
        return all(map(_is_literal, key))
    return type(key) in SCALARS or isinstance(key, bytes | np.integer)


def _needing_gradients(entry: object) -> list[Tensor]:
    return [x for _, x in mutables_in("", entry) if isinstance(x, Tensor) and x.requires_grad]


def _refuse_gradient(path: str, grad: Tensor | None) -> None:
    if grad is not None and grad.any():
        raise UnsupportedError(
            f"the model's result depends on {path.lstrip('.')}, which needs a gradient and is in a "
            "large container; detach it, or pass it as an argument"
        )
