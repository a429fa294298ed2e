"""Runs the turns for one batch of each rank of a group.

    rotation = Rotation(models, cp_size, ...)
    for batch in rotation.turns(own_batch):
        loss = model(batch)
        with rotation.backward_pass():
            (loss / rotation.size).backward()

In a turn, every rank has the owner's batch and random streams. Afterwards, each rank goes on as if
it had computed only its own batch.

The group's first rank has the last turn. So where rank 0 logs a loss or samples from its batch
after a step, the script's variables hold what they would without turns.
"""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterator, Sequence
from typing import Any

from torch import Tensor, nn

from seqsync._patching import patched
from seqsync.errors import Error, UnsupportedError, warn
from seqsync.torch._core import streams
from seqsync.torch._core.gpu import unlike_gpus
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat
from seqsync.torch._models.sending.packing import broadcast, pack
from seqsync.torch._models.turn import collectives, wrappers
from seqsync.torch._models.turn.adapter import adapters_for, naming_owner, process
from seqsync.torch._modes.batch_loop import checks
from seqsync.torch._modes.batch_loop.buffers import Buffers
from seqsync.torch._modes.batch_loop.timing import RepeatedWork
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.tensor import is_split

_repeated_work = RepeatedWork()


class Rotation:
    """Creating it parallelizes the models that are new, and is collective.

    Args:
        models: The script's models, in their wrappers.
        cp_size: The number of ranks in a group, or None for all.
        options: Those of `Context`, and `keep_attention` and `tile_tokens`.
    """

    def __init__(self, models: Sequence[nn.Module], cp_size: int | None, **options: Any) -> None:
        if process.loop_turn or running.turn:
            raise Error("turns cannot be nested")
        self.adapters = adapters_for(models, cp_size, **options)
        if not self.adapters:
            names = ", ".join(type(wrappers.unwrap(model)).__name__ for model in models)
            raise UnsupportedError(f"{names} has no forward method and no stack of layers to split")
        process.has_loop = True
        collectives.watch(_warn_of_collective)
        for adapter in self.adapters:
            adapter.has_loop = True
            adapter.is_watched = False
        self._models = list(models)
        runtime = self.adapters[0].context.runtime
        self._group = runtime.group
        self.size = self._group.size
        self.index = 0  # of the running turn
        self.passes = 0  # backward passes that the running turn has begun
        self.is_in_call = False  # of a model
        self._passes_per_turn = 0  # as in the first
        self._has_split = False  # in the running turn
        self._accumulated: checks.Accumulated | None = None
        self._device = streams.device_of(runtime.device)
        self._own_streams = streams.get_states(self._device)
        self._buffers = Buffers(self._group, self._device)

    @property
    def owner(self) -> int:
        """The rank within the group that has loaded the batch of the running turn."""
        return (self.index + 1) % self.size

    @property
    def is_last(self) -> bool:
        return self.index == self.size - 1

    @property
    def is_own(self) -> bool:
        return self.owner == self._group.rank

    @property
    def is_complete(self) -> bool:
        """Whether the last backward pass of the last turn has begun."""
        return self.is_last and self.passes >= self._passes_per_turn

    def turns(self, batch: object) -> Generator[Any, None, None]:
        """Yields the batch of each rank of the group. Collective."""
        _check_no_graph(batch)
        own = pack((batch, self._own_streams), "the batch", to_send=True)
        with contextlib.ExitStack() as changes:  # undoes what the turns have set up
            changes.callback(self._give_back)
            may_step = checks.refusing_steps(lambda: self.is_complete)
            changes.enter_context(may_step)
            changes.enter_context(wrappers.with_several_passes(self._models))
            for index in range(self.size):
                self.index = index
                self._serve_reads()
                if index == 0:
                    shared = unlike_gpus.shared_draws(self._group, self._device)
                    changes.enter_context(shared)
                sent = own if self.is_own else None
                received = broadcast(self._group, self.owner, sent, self._device)
                theirs, their_streams = received.unpack()
                streams.set_states(self._device, their_streams)
                with self._turn():
                    yield batch if self.is_own else theirs
                if index == 0:
                    self._passes_per_turn = self.passes

    def _serve_reads(self) -> None:
        """A rank may still be reading an output of the previous turn alone."""
        for adapter in self.adapters:
            adapter.context.runtime.revive()

    @contextlib.contextmanager
    def _turn(self) -> Iterator[None]:
        self.passes = 0
        self._has_split = False
        _repeated_work.begin_turn()
        process.loop_turn = self._around_call
        with contextlib.nullcontext() if self.is_last else wrappers.accumulating(self._models):
            yield
        if self.is_own:
            self._own_streams = streams.get_states(self._device)
        if self.passes and not self.is_last:
            self._accumulated = checks.Accumulated(self._models)
        self._buffers.undo_turn(self.is_own)

    @contextlib.contextmanager
    def _around_call(self, module: nn.Module) -> Iterator[None]:
        if not self._has_split:
            self._has_split = True
            _repeated_work.begin_first_call()
        with naming_owner(self._group, self.owner), self._buffers.watching(module, self.owner):
            with patched(self, "is_in_call", True):
                yield

    @contextlib.contextmanager
    def backward_pass(self) -> Iterator[None]:
        """Surrounds each backward pass that adds to the gradients of the parameters."""
        if self._accumulated:
            self._accumulated.check()
            self._accumulated = None
        self.passes += 1
        if not self._has_split:
            warn(
                "a training step has split no call, so every rank repeats the work of its group; "
                "seqsync splits the calls of the models that it was given"
            )
        with naming_owner(self._group, self.owner):
            yield
        if self.passes == 1 and self._has_split:
            _repeated_work.end_backward(self.size)

    def _give_back(self) -> None:
        process.loop_turn = None
        streams.set_states(self._device, self._own_streams)
        self._buffers.undo_turn(self.is_own)
        self._buffers.redo_own_turn()


def _warn_of_collective(_arguments: object) -> None:
    is_in_body = process.loop_turn and not compat.in_backward()
    if is_in_body and (line := collectives.line_of_script()):
        name = collectives.name_for_script()
        warn(
            f"inside seqsync.torch.turns, {name} at {line} gets the same batch from all "
            "ranks of a group. If the loss depends on it, the weights are not those of the run "
            "without turns: move it before the loop, or use SEQSYNC_SPLIT in place of the loop. If "
            "it only feeds a log, a sum over the turns is too large",
            key=("collective in turns", line),
        )


def _check_no_graph(batch: object) -> None:
    for path, x in tensors_of({"batch": batch}).items():
        if _has_graph(x) or is_split(x):
            raise UnsupportedError(
                f"{path} is the result of a trained or a split module, and cannot be sent to the "
                "other ranks; compute it inside the turn"
            )


def _has_graph(x: Tensor) -> bool:
    return x.grad_fn is not None or isinstance(x, nn.Parameter)
