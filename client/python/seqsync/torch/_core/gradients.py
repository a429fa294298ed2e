"""Averages parameter gradients over the ranks, in buckets that overlap with the backward pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from seqsync.errors import Error, UnsupportedError
from seqsync.torch import _compat
from seqsync.torch._core import owners
from seqsync.torch._plan.shapes import BUCKETS_MAX, SUMMABLE, Bucket
from seqsync.torch._transport.group import Group

BUCKET_BYTES = 25 << 20  # larger where the model would need more buckets than the library has
# A small model on a CPU gets this many buckets, so that most leave during the backward pass.
_BUCKETS_LEAST, _BUCKET_BYTES_LEAST = 16, 1 << 19
_NO_BUCKET = -1


def from_shard() -> Error:
    return Error(
        "backward() started from a shard; compute the loss from the model's outputs, "
        "or with step.sum, step.mean or step.gather"
    )


class Gradients:
    """Keeps `.grad` equal to the mean over the ranks.

    Averaging is idempotent, so it runs on the accumulated `.grad`. A gradient that changes after
    its bucket has left, or while no step is open, is averaged by an all-reduce of its own.

    Where DDP averages a gradient, or without `averages`, `.grad` is left alone.
    """

    def __init__(
        self, group: Group, sharing: Group, averages: bool, without_step: Callable[[], None]
    ) -> None:
        self.group = group
        self._sharing = sharing  # those of its ranks that share this rank's batch
        self.averages = averages
        self._without_step = without_step  # at the first gradient of a pass outside any step
        self._by_ddp: set[int] = set()
        self._by_ddp_is_spent = False  # the next forward pass replaces it
        self.enabled = True
        self.wire_format = "f32"
        self.buckets: list[Bucket] = []
        self._parameters: list[nn.Parameter] = []
        self._signature: list[tuple[Any, ...]] = []
        self._members: list[list[nn.Parameter]] = []  # of each bucket
        self._bucket_of: dict[int, int] = {}
        self._hooks: dict[int, list[RemovableHandle]] = {}
        self._local: set[int] = set()  # gradients that have an unaveraged part
        self._late: set[int] = set()  # those of them that their bucket does not carry
        self._waiting: dict[int, set[int]] = {}  # unsent buckets and what they wait for
        self._sent: list[int] = []
        self.queued = False
        self.after_call = False  # whether a forward pass has begun since the last `finish`
        self.sharded = False  # the last step has shards, and no backward pass has entered it

    def delegate(self, parameters: set[int], with_grad: bool = True) -> None:
        """At a forward pass: DDP averages the parameters with these ids in its backward pass.

        A pass without gradients may feed a trained head, or be an evaluation. So it counts only
        until the next pass.
        """
        pending = set() if self._by_ddp_is_spent else self._by_ddp
        self._by_ddp = pending | parameters
        self._by_ddp_is_spent = not (with_grad or pending)

    @property
    def is_due(self) -> bool:
        """Whether a backward pass averages gradients now."""
        return self.enabled and self.averages and not self._bucket_of.keys() <= self._by_ddp

    def tracks(self, parameters: list[nn.Parameter]) -> bool:
        return _signature(parameters) == self._signature

    def track(self, parameters: list[nn.Parameter]) -> bool:
        """Follows the trainable ones of `parameters`. True if the buckets have changed.

        One that is frozen now keeps its hooks, without a bucket: it may be trainable again by the
        backward pass of an earlier step.
        """
        if self.tracks(parameters):
            return False
        trainable = [p for p in parameters if p.requires_grad and p.numel() > 0]
        for p in trainable:
            if p.dtype not in SUMMABLE:
                raise UnsupportedError(f"cannot average gradients of {p.dtype}; use a real type")
        frozen = [p for p in parameters if not p.requires_grad and id(p) in self._hooks]
        self.buckets, self._members = [], []
        self._bucket_of = {id(p): _NO_BUCKET for p in frozen + trainable}
        for key in self._hooks.keys() - set(map(id, frozen)):
            for hook in self._hooks.pop(key):
                hook.remove()
        total = sum(p.nbytes for p in trainable)
        size, small = BUCKET_BYTES, max(_BUCKET_BYTES_LEAST, total // _BUCKETS_LEAST)
        size = min(size, small) if all(p.is_cpu for p in trainable) else size
        size = max(size, total // (BUCKETS_MAX - len(SUMMABLE)))
        filling: dict[torch.dtype, tuple[int, int]] = {}  # a bucket and its bytes
        for p in trainable if self.averages else ():
            index, filled = filling.pop(p.dtype, (len(self.buckets), 0))
            if not filled:
                wire_format = "f32" if p.dtype == torch.float64 else self.wire_format
                self.buckets.append(Bucket(p.dtype, [], p.device, wire_format))
                self._members.append([])
            self._bucket_of[id(p)] = index
            self._members[index].append(p)
            self.buckets[index].sizes.append(p.numel())
            if filled + p.nbytes < size:
                filling[p.dtype] = index, filled + p.nbytes
        for p in trainable:
            self._hooks[id(p)] = [
                p.register_hook(self._interceptor(p)),
                p.register_post_accumulate_grad_hook(self._accumulated),
            ]
            if p.grad is not None and _compat.in_backward():
                self._local.add(id(p))  # it may have arrived before the hooks
        self._parameters, self._signature = trainable + frozen, _signature(parameters)
        self.rewind(in_step=False)
        owners.claim(trainable)
        return self.averages

    def rewind(self, in_step: bool) -> None:
        """Follows the daemon's steps, in each of which every bucket can be sent once."""
        self._sent, self._late = [], set()
        buckets = enumerate(self._members if in_step else ())
        self._waiting = {i: set(map(id, members)) for i, members in buckets}
        self.group.transport.expect_buckets(self.buckets if in_step else ())

    def reset(self) -> None:
        """Forgets a backward pass that has failed."""
        self.rewind(in_step=False)
        self._local = set()
        self.queued = self.sharded = self.after_call = False

    def withdraw(self) -> None:
        """Lets the step end within a backward pass. Collective.

        A bucket that one rank has sent needs all ranks. Its mean is not used: `finish` averages
        `.grad` again.
        """
        if self.enabled and self.buckets:
            sent = self._highest([i not in self._waiting for i in range(len(self.buckets))])
            for index in [i for i in self._waiting if sent[i]]:
                self._send(index)

    def _highest(self, values: Sequence[int]) -> list[int]:
        """The element-wise maximum over the ranks."""
        mine = torch.tensor(values, dtype=torch.int64, device="cpu")
        return self.group.transport.all_reduce(mine, "max").tolist()

    def _interceptor(self, leaf: nn.Parameter) -> Callable[[Tensor], Tensor | None]:
        """A hook that averages what `torch.autograd.grad` returns, since it bypasses `.grad`."""
        return lambda grad: self._sharing.mean(grad) if _compat.is_returned_by_grad(leaf) else None

    def _accumulated(self, parameter: Tensor) -> None:
        key = id(parameter)
        if key in self._by_ddp:
            self._by_ddp_is_spent = True
        if key in self._by_ddp or not self.averages:
            return
        self._local.add(key)
        if not self.enabled:
            return
        if not self.queued:
            self.queued = True
            self._without_step()
        index = self._bucket_of[key]
        if index not in self._waiting:
            self._late.add(key)
            return
        self._waiting[index].discard(key)
        if not self._waiting[index]:
            self._send(index)

    def _send(self, index: int) -> None:
        grads = [p.grad for p in self._members[index]]
        if any(grad is not None and grad.is_sparse for grad in grads):
            raise UnsupportedError("sparse gradients are not supported; set sparse=False")
        self.group.transport.send_bucket(index, self.buckets[index], grads)
        del self._waiting[index]
        self._sent.append(index)

    def finish(self) -> None:
        """Completes every gradient. Collective, at the end of a backward pass."""
        self.queued = False
        if self.sharded:
            raise from_shard()
        if not self.is_due:
            return
        self._local -= self._by_ddp
        if any(p.grad is None and self._has_left(p) for p in self._parameters):
            raise UnsupportedError(
                "a hook consumed .grad during the backward pass, before it was averaged over the "
                "ranks; step the optimizer after backward(), or, if it averages over all ranks "
                "itself, as ZeRO-2 does, pass average_gradients=False"
            )
        unused, bucketed, late = range(3)
        mine = [
            unused if p.grad is None or id(p) not in self._local else bucketed + self._is_late(p)
            for p in self._parameters
        ]
        if self.group.transport.orders_buckets:  # before any wait for a group that has begun one
            for index in list(self._waiting):
                self._send(index)
            self.group.transport.flush_buckets()
        *agreed, some, not_all = self._highest([*mine, self.after_call, not self.after_call])
        if some and not_all:
            raise Error(
                "the ranks call backward() different numbers of times for one forward pass; make "
                "as many calls on each, counting each reentrant checkpoint around the model, or "
                "put all but the last inside `with model.no_sync()`"
            )
        self.after_call = False
        state = dict(zip(map(id, self._parameters), agreed, strict=True))
        for index in list(self._waiting):
            if any(state[id(p)] != unused for p in self._members[index]):
                self._send(index)
        for index in self._sent:
            grads = [_grad(p) if state[id(p)] == bucketed else None for p in self._members[index]]
            self.group.transport.receive_bucket(index, self.buckets[index], grads)
        for p in self._parameters:
            if state[id(p)] == late:
                _grad(p).copy_(self.group.mean(_grad(p)))
        self._local, self._late, self._sent = set(), set(), []
        if self.group.transport.orders_buckets:
            self.rewind(in_step=False)

    def end_delegation(self) -> None:
        """DDP averages only the first backward pass after a forward pass that fills `.grad`."""
        self.delegate(set())

    def _has_left(self, p: nn.Parameter) -> bool:
        """Whether this backward pass has produced the gradient of `p`."""
        index = self._bucket_of[id(p)]
        if index in self._waiting:
            return id(p) not in self._waiting[index] and id(p) in self._local
        return id(p) in self._late or index in self._sent

    def _is_late(self, p: nn.Parameter) -> bool:
        index = self._bucket_of[id(p)]
        return id(p) in self._late or (index not in self._waiting and index not in self._sent)


def _signature(parameters: list[nn.Parameter]) -> list[tuple[Any, ...]]:
    trainable = (p for p in parameters if p.requires_grad and p.numel() > 0)
    return [(id(p), p.dtype, p.numel(), p.device) for p in trainable]


def _grad(p: nn.Parameter) -> Tensor:
    if p.grad is None:
        p.grad = torch.zeros_like(p)
    return p.grad.detach()
