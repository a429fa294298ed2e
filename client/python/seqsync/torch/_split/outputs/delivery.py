"""Gives the owner its large outputs, so that those which it never reads cost only their shards.

Note [Large outputs]
The call's main outputs go to its owner at once, as plain tensors. For any other large output or
attribute, the script gets a lazy tensor (lazy.py), whose values are in one of three places:

    in the shards       while the other ranks wait for the owner in a relay; a read fetches them
    in host memory      once those ranks go on, if the script still refers to the tensor
    on the device       if it is one of the two that were read last, or has been read often

So one rank may read it alone, at any time. In a replay nobody waits, and the first row is skipped.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from seqsync._messages import format_size
from seqsync.errors import Error, warn
from seqsync.torch._sharded.tensor import Sharded, current, filled
from seqsync.torch._split.outputs.lazy import HOST, LazyTensor, Source, watch_direct_reads
from seqsync.torch._split.outputs.route import OutputRoute
from seqsync.torch._transport.group import Group, linear_map
from seqsync.torch._transport.memory import on_stream

_RECENT = 2  # outputs stay on the device after a read
_LOADS_MAX = 4  # after which an output stays there
_WARNED_BYTES = 1 << 31  # of the copies to the host in one pass
_HOST_BYTES_PER_SECOND = 10e9  # assumed, for memory that is not pinned
_SAMPLE = 256  # elements of each shard, by which a repeated pass is checked
_END = -1

Interruption = Callable[[], contextlib.AbstractContextManager[object]]

_recent: deque[weakref.ref[_Output]] = deque()


class _Output(Source):
    """Holds the values of one output, as long as the owner's script may ask for them."""

    def __init__(self, route: OutputRoute, fetch: Callable[[torch.device], Tensor | None]) -> None:
        self._route = route
        self._fetch: Callable[[torch.device], Tensor | None] | None = fetch
        self._on_host: list[Tensor] | Tensor | None = None  # the former has the rounds of `route`
        self._on_device: Tensor | None = None
        self._loads = 0

    def keep_if_loaded(self) -> bool:
        """Returns whether it needs the shards no longer, since the script has read it."""
        loaded = self._on_device
        if self._on_host is None and loaded is None:
            return False
        if self._on_host is None:
            self._loads = _LOADS_MAX
            self._on_device = loaded
        self._fetch = None
        return True

    def offload(self, rounds: Iterator[Tensor]) -> None:
        """Copies the values to the host. Pinned memory would be faster, but is never given back."""
        self._on_host = [rows.to(HOST, copy=True) for rows in rounds]
        self._fetch = None

    def read(self, device: torch.device) -> Tensor:
        values = self._on_device
        if device == HOST and (values is None or self._on_host is not None):
            self._on_host = values = self._load(HOST)
            return values
        if values is None:
            self._make_room()
            self._on_device = values = self._load(device)
        if values.is_cuda:
            values.record_stream(torch.cuda.current_stream(values.device))
        return values.to(device)

    def _load(self, device: torch.device) -> Tensor:
        fetch = self._fetch if self._on_host is None else None
        if fetch and (fetched := fetch(device)) is not None:
            return fetched
        values = self._on_host
        if values is None:
            raise Error("the script reads an output of a split call that has failed")
        if isinstance(values, Tensor):
            return values.to(device)
        return _arrived(self._route.assemble(values, device))

    def _make_room(self) -> None:
        self._loads += 1
        _recent.append(weakref.ref(self))
        if len(_recent) > _RECENT:
            oldest = _recent.popleft()()
            if oldest and oldest._loads < _LOADS_MAX:
                oldest._on_device = None


def _arrived(x: Tensor) -> Tensor:
    """Waits for the values of `x`, since the script may use them on any stream."""
    if x.is_cuda:
        torch.cuda.current_stream(x.device).synchronize()
    return x


class Deliveries:
    """Holds the large outputs of one pass. See Note [Large outputs]."""

    def __init__(self, group: Group, owner: int) -> None:
        self._group = group
        self._owner = owner
        self.routes: dict[int, OutputRoute] = {}  # by the position of the output
        # This weak reference leads to the block in which the script may fetch an output.
        self.interrupt: Callable[[], Interruption | None] = lambda: None
        self._shards: dict[int, Tensor] = {}  # that the owner may still need
        self._names: dict[int, str] = {}  # of the lazy outputs
        self._outputs: weakref.WeakValueDictionary[int, _Output] = weakref.WeakValueDictionary()
        self._stream: torch.cuda.Stream | None = None
        self.may_be_lazy = True  # for this rank's script
        self.fetched_bytes = 0  # of the lazy outputs that it has read

    def add(self, position: int, x: Sharded, name: str, is_lazy: bool) -> Tensor:
        """Returns this rank's shard of `x`, from which its backward pass begins."""
        split = filled(current(x))
        call = split.call
        self.routes[position] = OutputRoute(split, self._owner)
        self._shards[position] = split.local.detach()
        if is_lazy:
            self._names[position] = name
        if x.device.type == "cuda":
            self._stream = torch.cuda.current_stream(x.device)

        def adjoint(grad: Tensor) -> Tensor:
            call.enter_backward()
            return grad

        return linear_map(split.local, Tensor.detach, adjoint)

    def samples(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Returns a few numbers that depend on each trained output's shards. Collective."""
        trained = [i for i in self.routes if tensors[i].requires_grad]
        if not trained:
            return []
        own = torch.stack([_sample(self.routes[i].rows_of(self._shards[i])) for i in trained])
        return [self._group.mean(own).requires_grad_()]

    def hand_over(self, tensors: Sequence[Tensor], has_full_graphs: bool) -> list[Tensor]:
        """Returns `tensors`, on the owner with its outputs in place of the shards. Collective.

        None is lazy if the owner `has_full_graphs`, since a lazy tensor breaks a compiled graph.
        """
        tensors = list(tensors)
        self.may_be_lazy = not has_full_graphs
        if self._names and self._order(has_full_graphs):
            if sum(self.routes[i].geometry.nbytes for i in self._names) >= _WARNED_BYTES:
                warn(
                    "the script uses torch.compile(fullgraph=True), so the owner of a batch gets "
                    f"even unread outputs whole, such as {next(iter(self._names.values()))}"
                )
            self._names.clear()
        if self._names:
            watch_direct_reads()
        for i, route in self.routes.items():
            if route.is_own:
                tensors[i] = self._for_script(i).requires_grad_(tensors[i].requires_grad)
            elif i not in self._names:
                self._serve(i)
            if i not in self._names:
                del self._shards[i]
        return tensors

    def _for_script(self, position: int) -> Tensor:
        route = self.routes[position]
        if position not in self._names:
            return route.assemble(self._gather(position), route.device)
        output = self._outputs[position] = _Output(route, functools.partial(self._fetch, position))
        return LazyTensor.of(output, route.geometry, route.device)

    def settle(self, line: str) -> None:
        """Makes the owner independent of the others, which serve it until it comes. Collective."""
        if not self._shards:
            return
        while (position := self._order(_END)) != _END:
            self._serve(position)
        unread = {i: x for i, x in self._outputs.items() if not x.keep_if_loaded()}
        for position in self._group.objects(sorted(unread))[self._owner]:
            if unread:
                unread[position].offload(self._gather(position))
            else:
                self._serve(position)
        self.discard()
        self._warn_of_copies(list(unread), line)

    def discard(self) -> None:
        self._shards.clear()

    def _order(self, position: int) -> int:
        """Returns the `position` that the owner passes. Collective."""
        return self._group.numbers(position)[self._owner][0]

    def _gather(self, position: int) -> Iterator[Tensor]:
        return self.routes[position].gather(self._shards[position])

    def _serve(self, position: int) -> None:
        for _ in self._gather(position):
            pass

    def _fetch(self, position: int, device: torch.device) -> Tensor | None:
        """Gets an output from the waiting ranks, unless another thread has just let them go."""
        with (self.interrupt() or contextlib.nullcontext)():
            if position not in self._shards:
                return None
            self.fetched_bytes += self.routes[position].geometry.nbytes
            with on_stream(self._stream) if self._stream else contextlib.nullcontext():
                self._order(position)
                return _arrived(self.routes[position].assemble(self._gather(position), device))

    def _warn_of_copies(self, positions: list[int], line: str) -> None:
        sizes = {i: self.routes[i].geometry.nbytes for i in positions}
        total = sum(sizes.values())
        if total < _WARNED_BYTES or self._stream is None:
            return
        largest = self._names[max(sizes, key=sizes.__getitem__)]
        seconds = self._group.size * total / _HOST_BYTES_PER_SECOND
        warn(
            f"the call at {line} leaves {format_size(total)} that the script may still read, "
            f"such as {largest}. They wait in CPU memory, which adds an estimated {seconds:.1f} s "
            "to each call. If the script does not need them, do not return or store them",
            key=("copies to the host", line),
        )


def _sample(rows: Tensor) -> Tensor:
    values = rows[:: 1 + len(rows) // 16].flatten()
    values = values[:: 1 + len(values) // _SAMPLE].float()
    return torch.nn.functional.pad(values, (0, _SAMPLE - len(values)))
