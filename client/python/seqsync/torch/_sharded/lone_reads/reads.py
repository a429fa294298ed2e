"""Lets one rank read a sharded tensor that the script has got from a model or in a hook.

    logits = model(ids).logits
    F.cross_entropy(logits[0], labels).backward()   # on all ranks: the logits stay sharded
    if rank() == 0:
        print(logits.argmax(-1))                    # on one rank: they are gathered

Such tensors have names that are equal on all ranks. Before each operator on one, the ranks compare
the operator and its operands in a handshake (see `_core/consistency/handshakes.py`). If they
differ, no rank can tell who is alone, so the operands of all are gathered on every rank and
need no further handshake.

A rank keeps the shard of a tensor that its script has dropped until a handshake shows that all
ranks have dropped it.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync._messages import format_size
from seqsync.errors import Error, warn
from seqsync.torch._core.consistency.handshakes import Handshakes, Intent, Message
from seqsync.torch._core.context import Context
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import OUTPUT, READ_REMEDY, agreed, running, source_line, trusted
from seqsync.torch._sharded.lone_reads.shards import Name, Shard
from seqsync.torch._sharded.semantics import views
from seqsync.torch._sharded.tensor import Sharded, gathered_copy, is_split

_HALF_DIGEST = 31  # bits, so that two checksums fit into one signed integer
_ONE_RANK_CHANGES = (
    "a hook has changed a tensor of the model on some ranks only; register a hook that changes "
    "values on every rank"
)

# An operator may combine the outputs of several models.
_of_model: weakref.WeakValueDictionary[str, Reads] = weakref.WeakValueDictionary()
# What a handshake has left for the script's own thread, which alone may change tensors.
_pending: deque[Callable[[], object]] = deque()


class _Request(NamedTuple):
    """What one rank needs of the others. A tensor without a name cannot be asked for."""

    shards: tuple[Name | None, ...] = ()
    hooked: Name | None = None  # a tensor that is about to get a gradient hook


_NOTHING = _Request()


class Reads(Handshakes):
    """The sharded tensors of one model that are in the hands of the script."""

    # Registers a gradient hook that does nothing. `rules/gradients.py` sets it.
    add_idle_hook: Callable[[Sharded], object]

    def __init__(self, context: Context) -> None:
        super().__init__(context.runtime)
        self.reset()

    def reset(self) -> None:
        """Forgets all tensors, as a new worker of an elastic job has none."""
        self.is_needed = False
        self._numbers = itertools.count(1)
        self._tensors: weakref.WeakValueDictionary[int, Sharded] = weakref.WeakValueDictionary()
        self._shards: dict[int, Shard] = {}

    def share(self, x: Sharded) -> None:
        """Names `x`, so that any rank can ask for it. All ranks share the same tensors in order."""
        root = views.root_of(x)
        if not is_split(root) and x.origin is None:
            return
        _of_model[self.name] = self
        self.require()
        if self._tensors.get(x.shared_id) is not x:
            x.shared_id = next(self._numbers)
            self._tensors[x.shared_id] = x
        if is_split(root):
            family = views.family_of(x)
            if family.shard is None:
                family.shard = Shard(Name(self.name, next(self._numbers)), family)
                self._shards[family.shard.name.number] = family.shard
            views.keep_detached_base(family)

    def agree(self, digest: int, operands: list[Sharded]) -> bool:
        """Whether all ranks are about to do the same with `operands`.

        If not, some of them have been gathered, and the caller starts again.
        """
        digest = _checksum((digest, operands[0].call.place_in_script()))
        with operands[0].call.reading(), self._talking():
            while all(is_split(x) and gathered_copy(x) is x for x in operands):
                request = _Request(shards=tuple(map(_shard_name, operands)))
                if _is_unanimous(self._handshake(Intent.USE, digest, request)):
                    return True
                _apply_pending()
        # A discarded pass may lack the owner's values, which is no fault of the script.
        if not (running.turn and running.turn.is_discarded):
            self._warn_of_gather(operands[0])
        return False

    def agree_on_hook(self, x: Sharded) -> bool:
        """Whether all ranks are about to register a gradient hook on `x`.

        If not, the others have registered one that only serves this rank's.
        """
        is_named = self._tensors.get(x.shared_id) is x
        request = _Request(hooked=Name(self.name, x.shared_id)) if is_named else _Request((None,))
        with x.call.reading(), self._talking():
            while not _is_unanimous(self._handshake(Intent.USE, -1 - x.shared_id, request)):
                _apply_pending()
                if is_named:
                    return False
        return True

    def serve(self, intent: Intent) -> None:
        if running.call:  # the ranks have met at its start
            return
        if Intent.AWAY in self.intents_of_all(intent) and intent == Intent.CALL:
            raise Error("INVALID: other ranks have gone on to a collective without this call")

    def intents_of_all(self, intent: Intent) -> set[Intent]:
        """Like `serve`, but returns why the ranks have come, and leaves the rest to the caller."""
        messages = self._serve_call() if intent == Intent.CALL else self._serve_all(intent)
        intents = {message.intent for message in messages}
        if Intent.EXIT in intents:
            self.is_needed = False
        return intents

    def serve_in_background(self) -> None:
        if any(message.intent == Intent.EXIT for message in self._handshake(Intent.AWAY)):
            self.is_needed = False

    def end_hook(self, changes: object, operators: object) -> bool:
        """Serves the ranks whose hook still runs. All must have made the same `changes`.

        It returns whether all have also run the same `operators`.
        """
        digest = _checksum(changes) << _HALF_DIGEST | _checksum(operators) >> 1
        messages = self._serve_all(Intent.CONTINUE, digest)
        if len({(x.intent, x.digest >> _HALF_DIGEST) for x in messages}) > 1:
            raise Error(_ONE_RANK_CHANGES)
        return _is_unanimous(messages)

    def detach_all(self) -> None:
        """Gathers what any rank still holds, for code that cannot communicate. Collective."""
        self.before_collective()
        if self.is_needed:
            for name in sorted(self._alive_anywhere() - {Name(self.name, 0)}):
                if shard := self._fetch(name):
                    shard.make_whole_lazily()
        self.reset()

    def mark(self) -> int:
        """Returns a number that is below those of all later tensors, and above earlier shards."""
        return max(list(self._shards), default=0)

    def gather_results(self, since: int) -> None:
        """Gathers the tensors without gradients that all ranks have got since a `mark`. Collective.

        Logits, and the outputs of the model's own `forward`, stay sharded.
        """
        self.before_collective()
        if not self.is_needed:
            return
        with self._talking():
            results = {}
            for x in list(self._tensors.values()):
                name = _shard_name(x)
                if name and name.number > since and _is_final(views.root_of(x)):
                    results[name] = x
            on_all_ranks = set.intersection(*self.runtime.group.objects(set(results)))
            for name in sorted(on_all_ranks):
                root = views.root_of(results[name])
                root.family = results[name].family  # the base of detached views is in none
                root.call.operator = f"{OUTPUT} of split()"
                views.make_whole(root)
        self.before_collective()  # frees the shards

    def _serve_call(self) -> list[Message]:
        """Works as `_serve_all`, but never matches two calls that have an average between them.

        On GPUs, a script does not wait for the average. It may thus reach its next step while
        another rank still makes an extra call, and a turn would then wait for that average.
        """
        while True:
            messages = self._serve_all(Intent.CALL, self.has_averaged)
            if len({x.digest for x in messages if x.intent == Intent.CALL}) == 1:
                self.has_averaged &= not _is_unanimous(messages)
                return messages
            if not self.has_averaged:
                return [x._replace(intent=Intent.AWAY) if x.digest else x for x in messages]

    def _serve_all(self, intent: Intent, digest: int = 0) -> list[Message]:
        """Returns the messages of the first handshake in which no rank uses a tensor."""
        with self._talking():
            while True:
                messages = self._handshake(intent, digest)
                _apply_pending()
                intents = {message.intent for message in messages}
                # A rank that is away has still to come, unless it was asked to say just that.
                is_awaited = Intent.AWAY in intents and not intents & {Intent.CALL, Intent.EXIT}
                if Intent.USE not in intents and not is_awaited:
                    return messages

    @contextlib.contextmanager
    def _talking(self) -> Iterator[None]:
        with self.exclusive(), compat.outside_transforms(), trusted(), agreed():
            _apply_pending()
            yield

    @compat.unrecorded
    def _handshake(
        self, intent: Intent, digest: int = 0, request: _Request = _NOTHING
    ) -> list[Message]:
        """Exchanges a message with all ranks. If they differ, their requests are granted."""
        alive = self._alive_here()
        messages = self.exchange(Message(intent, digest, _checksum(sorted(alive))))
        if _is_unanimous(messages):
            if len({message.inventory for message in messages}) > 1:
                alive = self._alive_anywhere()
            self._keep_only(alive)
        elif any(message.intent == Intent.USE for message in messages):
            self._grant(self.runtime.group.objects(request), request)
        return messages

    def _grant(self, requests: list[_Request], local: _Request) -> None:
        """Hooks come first, so that all ranks register them on a tensor in the same state."""
        if hooked := {request.hooked for request in requests if request.hooked}:
            for name in sorted(hooked):
                self._match_hook(name, has_hook=name == local.hooked)
            return
        names = {name for request in requests for name in request.shards if name}
        if not names:
            raise _unavailable()
        for name in sorted(names):
            if shard := self._fetch(name):
                _pending.append(shard.make_whole)

    def _match_hook(self, name: Name, has_hook: bool) -> None:
        x = self._tensors.get(name.number)
        if not all(self.runtime.group.objects(x is not None)):
            raise _unavailable()
        if x is not None and not has_hook:
            _pending.append(functools.partial(Reads.add_idle_hook, x))

    def _fetch(self, name: Name) -> Shard | None:
        """Gives every rank the shards of all, unless another model's handshake just did."""
        reads = _of_model.get(name.model)
        shard = None
        if reads is not None and reads in self._of_same_ranks():
            shard = reads._shards.get(name.number)
        states = self.runtime.group.objects(shard.state() if shard else None)
        if any(state and state.is_fetched for state in states):
            return None
        if shard is None or None in states or len({state.layout for state in states}) > 1:
            raise _unavailable()
        shard.fetch(self.gather_on_host, from_head=all(state.has_head for state in states))
        return shard

    def _of_same_ranks(self) -> list[Reads]:
        groups = self.runtime.groups
        return [reads for reads in list(_of_model.values()) if reads.runtime.groups == groups]

    def _alive_here(self) -> set[Name]:
        """Returns the names of what this rank's script still has."""
        names: set[Name] = set()
        for reads in self._of_same_ranks():
            names.update(shard.name for shard in list(reads._shards.values()) if shard.is_alive)
            if reads._tensors:
                names.add(Name(reads.name, 0))  # even a whole tensor may get a hook
        return names

    def _alive_anywhere(self) -> set[Name]:
        return set().union(*self.runtime.group.objects(self._alive_here()))

    def _keep_only(self, alive: set[Name]) -> None:
        for reads in self._of_same_ranks():
            reads._shards = {
                key: shard for key, shard in reads._shards.items() if shard.name in alive
            }
        self.is_needed = any(name.model == self.name for name in alive)

    def _warn_of_gather(self, x: Sharded) -> None:
        size = format_size(x.numel() * x.dtype.itemsize)
        warn(
            f"the ranks make different uses of a sharded tensor at {source_line()}, or pass "
            f"different operands, so each gathers all {size} of it through host "
            "memory; to avoid that, reduce it on every rank first, or call "
            "seqsync.torch.whole(x) on every rank and use the result on one",
            key="gather",
            scope=self,
        )


def share(tensors: Iterable[Tensor]) -> None:
    """Names those of `tensors` that are sharded. All ranks pass the same ones."""
    for x in tensors:
        if type(x) is Sharded:
            x.call.reads.share(x)


def _apply_pending() -> None:
    while _pending:
        with torch.inference_mode(False), torch.enable_grad():
            _pending.popleft()()


def _shard_name(x: Sharded) -> Name | None:
    return x.family.shard.name if x.family and x.family.shard else None


def _is_final(x: Sharded) -> bool:
    is_logits = x.template is not None
    return is_split(x) and x.call.is_part and not is_logits and not x.local.requires_grad


def _is_unanimous(messages: list[Message]) -> bool:
    return len({(message.intent, message.digest) for message in messages}) == 1


def _checksum(value: object) -> int:
    return zlib.crc32(repr(value).encode())


def _unavailable() -> Error:
    return Error(f"the ranks use different tensors, which not all of them have; {READ_REMEDY}")
