"""Exchanges the chunks of large containers, and puts the owner's entries in place for each pass."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import time
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync import _patches
from seqsync.errors import warn
from seqsync.torch._split.sending import contents
from seqsync.torch._split.sending.snapshot import Edits, StateSnapshot, View
from seqsync.torch._split.state.large import sizes
from seqsync.torch._split.state.large.chunks import Chunk, chunks_of
from seqsync.torch._split.state.paths import shown
from seqsync.torch._split.state.reach import SENT_BYTES, Place, Reach
from seqsync.torch._transport.group import Group

_LARGE = "a large container"  # with its path, it is a place at which the ranks may differ
_KEPT_BYTES = 1 << 16  # a copy of a chunk with more tensors is made again for each pass
_UNNAMED_BYTES = 1 << 24  # the most that is lent of a container which the call is unlikely to read
_IMMUTABLE_TYPE = 1 << 8  # a flag of CPython
_SLOW_SHARE = 0.1  # of a step
_SLOW_SECONDS = 0.01
_KINDS = defaultdict, OrderedDict, dict, deque, list, set, tuple, frozenset


@dataclasses.dataclass(eq=False)
class LargeCache:
    """Holds what the next call of a module can reuse. Each call drops what it has not used."""

    chunks: dict[str, list[Chunk]] = dataclasses.field(default_factory=dict)  # its own, by path
    data: dict[bytes, bytes] = dataclasses.field(default_factory=dict)  # of all ranks, by digest
    copies: dict[Any, Chunk] = dataclasses.field(default_factory=dict)  # that passes have got
    edited: set[str] = dataclasses.field(default_factory=set)  # of those that a thread uses too
    read: set[str] = dataclasses.field(default_factory=set)  # see Note [Unread containers]
    began_at: float | None = None  # the latest call
    seconds: float = 0  # that it has spent on large containers
    cpu_seconds: float = 0  # the same, without the time of other processes
    is_slow: bool = False


class _Outline(NamedTuple):
    """Tells the other ranks what one container of an owner holds."""

    empty: Any  # a built-in container of its kind, for a rank that has none
    places: list[Place]
    chunks: list[tuple[int, bytes, int]]  # the start, the digest and the pickled size of each


class LargeState:
    """Saves the large containers that `reach` has found. See Note [Large containers].

    Their entries may be among the objects that the caller has `saved` itself.
    """

    def __init__(self, reach: Reach, cache: LargeCache, saved: Iterable[object]) -> None:
        self._reach = reach
        self._cache = cache
        self._chunks: dict[str, list[Chunk]] = {}  # of the containers that can be lent, by path
        self._watched: list[Chunk] = []  # that have mutable objects inside
        self._unread: dict[str, list[Chunk]] = {}  # by path; see Note [Unread containers]
        self._outlines: list[dict[str, _Outline]] = []  # of each rank, where the ranks differ
        self._data: dict[bytes, bytes] = {}
        self._differing: set[str] = set()  # the paths at which they do
        self._saved_elsewhere = set(map(id, (*saved, *reach.large.values())))
        self.unsent: dict[str, Tensor] = {}  # the tensors in the other containers, by path
        share = self._end_step()
        with self._timed():
            mutable = {k: x for k, x in reach.large.items() if isinstance(x, sizes.MUTABLE)}
            self.snapshot = StateSnapshot(mutable)
            cache.chunks = {
                path: self._add(path, self.snapshot.saved[path] if path in mutable else list(x))
                for path, x in reach.large.items()
            }
        if share and reach.large:
            self._warn(share)

    def _add(self, path: str, saved: Any) -> list[Chunk]:
        earlier = self._cache.chunks.get(path, [])
        chunks = chunks_of(path, saved, earlier)
        if earlier and path in self._noticeable():
            self._unread[path] = chunks
        else:
            self._watched += [x for x in chunks if x.containers or x.opaque]
        limit = _UNNAMED_BYTES if path in self._reach.unnamed else SENT_BYTES
        if sum(x.nbytes for x in chunks) <= limit and all(x.encode() for x in chunks):
            self._chunks[path] = chunks
        for chunk in (x for x in chunks if not x.data):
            self.unsent |= chunk.tensors
        return chunks

    def _noticeable(self) -> dict[str, tuple[type, str]]:
        """Returns the attributes that no pass has read so far, and whose reads can be noticed."""
        attributes = self._reach.attributes.items()
        return {k: x for k, x in attributes if k not in self._cache.read and _can_notice(*x)}

    def _notice_read(self, attribute: tuple[type, str]) -> None:
        """Begins to look inside the entries, before the pass can change one."""
        paths = [path for path, x in self._reach.attributes.items() if x == attribute]
        self._cache.read.update(paths)
        for earlier in (x for path in paths for x in self._unread.pop(path, ())):
            chunk = Chunk(earlier.path, earlier.start, earlier.items)
            if earlier.data:
                chunk.encode()
            self._watched.append(chunk)

    def conflict(self) -> str | None:
        """Returns the path of a container that passes would change while another thread uses it.

        It follows `exchange`. An empty one is likely to be filled.
        """
        for path, x in self._reach.shared.items():
            if path in self._differing or path in self._cache.edited or len(x) == 0:
                return path
        return None

    # What the ranks send

    def digests(self, rank: int) -> dict[Any, object]:
        """Returns what the ranks compare, by place."""
        digests: dict[Any, object] = {}
        for path, chunks in self._chunks.items():
            # The graph of a turn must stay apart from the script's, so all ranks need copies.
            has_graph = any(x.has_graph for x in chunks)
            digests[_LARGE, path] = f"of rank {rank}" if has_graph else [x.digest for x in chunks]
            digests |= dict.fromkeys(self._reach.places.get(path, ()), path)
        return digests

    def exchange(self, group: Group, differing: set[Any]) -> None:
        """Gives each rank the chunks that it lacks, of the `differing` containers. Collective."""
        cache = self._cache
        paths = self._differing = {x[1] for x in differing if x[:1] == (_LARGE,)}
        if not paths:
            cache.data = {}
            cache.copies = {}
            return
        own = {path: chunks for path, chunks in self._chunks.items() if path in paths}
        self._outlines = group.objects({path: self._outline(path) for path in own})
        keys = {
            (rank, path, *chunk)
            for rank, outlines in enumerate(self._outlines)
            for path, outline in outlines.items()
            for chunk in outline.chunks
        }
        sources = {digest: (rank, size) for rank, _, _, digest, size in sorted(keys)}
        known = cache.data | {x.digest: x.data for chunks in own.values() for x in chunks}
        for digest in sorted(set().union(*group.objects(sources.keys() - known.keys()))):
            rank, size = sources[digest]
            data = bytearray(known.get(digest, size))
            group.transport.broadcast(torch.frombuffer(data, dtype=torch.uint8), rank)
            known.setdefault(digest, bytes(data))
        cache.data = self._data = {digest: known[digest] for digest in sources}
        cache.copies = {key: x for key, x in cache.copies.items() if key in keys}

    def _outline(self, path: str) -> _Outline:
        x = self._reach.large[path]
        kind: Any = next(kind for kind in _KINDS if isinstance(x, kind))
        empty = deque(maxlen=x.maxlen) if kind is deque else kind()
        chunks = [(chunk.start, chunk.digest, len(chunk.data)) for chunk in self._chunks[path]]
        return _Outline(empty, self._reach.places.get(path, []), chunks)

    def view_of(
        self, owner: int, is_own: bool, device: torch.device
    ) -> tuple[View, dict[Place, Any], View]:
        """Returns the state with the entries of `owner`, in three parts.

        They are the contents for this rank's containers, new containers for the places at which
        it has none that can take those contents, and all new mutable objects by path.
        """
        view: View = {}
        replaced: dict[Place, Any] = {}
        new_objects: View = {}
        with self._timed():
            for path, outline in self._outlines[owner].items() if self._outlines else ():
                if is_own and not any(x.has_graph for x in self._chunks[path]):
                    continue
                items: list[Any] = []
                for i, chunk in enumerate(outline.chunks):
                    own = self._chunks[path][i] if is_own else None
                    if own and not own.has_graph:
                        items += own.items
                        continue
                    copy = self._copy((owner, path, *chunk), device)
                    items += own.with_copies_of_graphs(copy) if own else copy.items
                    new_objects |= copy.containers | copy.opaque
                is_dict = isinstance(outline.empty, dict)
                saved = dict(zip(items[::2], items[1::2], strict=True)) if is_dict else items
                if isinstance(self.snapshot.containers.get(path), type(outline.empty)):
                    view[path] = saved
                    continue
                x = _filled(outline.empty, saved)
                replaced |= dict.fromkeys(outline.places, x)
                if isinstance(x, sizes.MUTABLE):
                    new_objects[path] = x
        return view, replaced, new_objects

    def _copy(self, key: tuple[int, str, int, bytes, int], device: torch.device) -> Chunk:
        """Returns an owner's chunk as it was at the call. A pass may have changed the last copy."""
        _, path, start, digest, _ = key
        copy = self._cache.copies.pop(key, None)
        if copy is None or (path not in self._unread and copy.has_changed()):
            copy = Chunk.decode(path, start, self._data[digest], device)
        if copy.nbytes <= _KEPT_BYTES:
            self._cache.copies[key] = copy
        return copy

    # The passes

    @contextlib.contextmanager
    def installed(self, view: View, with_opaque: bool, end: View, edits: Edits) -> Iterator[None]:
        """Works as `SavedState.installed`, and adds its results to `end` and `edits`."""
        with contextlib.ExitStack() as stack:
            with self._timed():
                self._save_changed(with_opaque)
                swap = stack.enter_context(self.snapshot.installed(view, with_opaque))
            for attribute in set(self._noticeable().values()):
                notice = functools.partial(self._notice_read, attribute)
                stack.enter_context(_patches.attribute_reads(*attribute, notice))
            try:
                yield
            finally:
                with self._timed():
                    self._save_changed(with_opaque)
                    stack.close()
                    end.update(swap.end)
                    found = self.snapshot.edits(view, swap.end)
                    edits.update({k: x for k, x in found.items() if contents.is_change(x)})
                    self._cache.edited |= self._reach.shared.keys() & edits

    def restore(self) -> None:
        self._save_changed(with_opaque=True)
        self.snapshot.load({}, changed=self.snapshot.changes())

    def changed_containers(self) -> View:
        with self._timed():
            self._save_changed(with_opaque=False)
            return self.snapshot.changes(with_opaque=False)

    def inner_objects(self) -> dict[str, Any]:
        """Returns the mutable objects inside the entries, by path."""
        tables = (table for x in self._watched for table in (x.containers, x.opaque))
        return {path: x for table in tables for path, x in table.items()}

    def _save_changed(self, with_opaque: bool) -> None:
        """Adds the objects inside the entries to the snapshot, once they have changed."""
        for chunk in self._watched:
            for path in self._unsaved(chunk.changed_containers(), chunk.containers):
                self.snapshot.add(path, chunk.containers[path], chunk.saved[path])
                self._cache.read.add(chunk.path)  # perhaps through `vars`
            if not (with_opaque and chunk.has_other_values()):
                continue
            earlier = Chunk.decode(chunk.path, chunk.start, chunk.data, torch.device("cpu"))
            for path in self._unsaved(chunk.changed_opaque(earlier), chunk.opaque):
                self.snapshot.add(path, chunk.opaque[path], contents.read(earlier.opaque[path]))
                self._cache.read.add(chunk.path)

    def _unsaved(self, paths: Iterable[str], objects: dict[str, Any]) -> list[str]:
        """Returns those of `paths` whose objects no snapshot has, and notes that one now does."""
        found = {id(objects[x]): x for x in paths if id(objects[x]) not in self._saved_elsewhere}
        self._saved_elsewhere.update(found)
        return list(found.values())

    # The cost

    @contextlib.contextmanager
    def _timed(self) -> Iterator[None]:
        start, cpu_start = time.monotonic(), time.thread_time()
        yield
        self._cache.seconds += time.monotonic() - start
        self._cache.cpu_seconds += time.thread_time() - cpu_start

    def _end_step(self) -> float | None:
        """Returns the containers' share of the time since the last call, if that is too large.

        One slow step does not count, since it may have met a new container.
        """
        cache = self._cache
        now = time.monotonic()
        share = cache.seconds / (now - cache.began_at) if cache.began_at else 0
        was_slow = cache.is_slow
        cache.is_slow = share > _SLOW_SHARE and cache.cpu_seconds > _SLOW_SECONDS
        cache.began_at = now
        cache.seconds = cache.cpu_seconds = 0
        return share if cache.is_slow and was_slow else None

    def _warn(self, share: float) -> None:
        entries = Counter({path: len(x) for path, x in self._reach.large.items()})
        for chunk in self._watched:
            entries[chunk.path] += sum(map(len, chunk.saved.values()))
        [(path, count)] = entries.most_common(1)
        warn(
            f"{shown(path)} has {count:,} entries, and saving the model's large "
            f"containers for the turns takes {share:.0%} of a step; shorten it, or store it "
            "outside the attributes and variables of the model and its hooks",
            key="slow containers",
            scope=self._cache,
        )


def _can_notice(kind: type, name: str) -> bool:
    """Returns False for a built-in class, and for one that itself has an attribute `name`."""
    is_own = any(name in vars(base) for base in kind.__mro__)
    return not (is_own or kind.__flags__ & _IMMUTABLE_TYPE)


def _filled(empty: Any, saved: Any) -> Any:
    if isinstance(empty, tuple | frozenset):
        return type(empty)(saved)
    x = empty.copy()
    contents.write(x, saved)
    return x
