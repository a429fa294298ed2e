"""Averages parameter gradients over the ranks, in buckets that overlap with the backward pass.

As in DDP, a bucket leaves when all its gradients have arrived. But a rank may leave a parameter
unused, or add to a gradient whose bucket has left. So the ranks agree at the end on what remains:

    gradients.track(parameters)         # forms the buckets, and registers the hooks
    gradients.rewind(in_step=True)      # each bucket may now be sent once
    loss.backward()                     # the hooks send the full buckets
    gradients.finish()                  # sends the rest, and writes the means to `.grad`

The daemon's means are read at the end. NCCL's and Gloo's are written as they arrive: see means.py.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core.averaging import owners
from seqsync.torch._core.averaging.means import Means
from seqsync.torch._internals import compat
from seqsync.torch._plan.shapes import BUCKETS_MAX, SUMMABLE, Bucket
from seqsync.torch._transport.base import Part
from seqsync.torch._transport.group import Group

BUCKET_BYTES = 25 << 20  # larger where the model would need more buckets than the library has
# A small model on a CPU gets this many buckets, so that most leave during the backward pass.
_BUCKETS_LEAST = 16
_BUCKET_BYTES_LEAST = 1 << 19
_NO_BUCKET = -1

# How a gradient is averaged at the end of a pass. The highest value of any rank applies.
_UNUSED = 0  # not at all
_BUCKETED = 1  # by its bucket
_LATE = 2  # by an all-reduce of its own

# The id, dtype, size and device of each trainable parameter. It is only compared.
_Signature = list[tuple[int, torch.dtype, int, torch.device]]


def from_shard() -> Error:
    return Error(
        "backward() started from a shard; compute the loss from the model's outputs, "
        "or with step.sum, step.mean or step.gather"
    )


class Adjoint(torch.autograd.Function):
    """Runs a backward pass of attention, and refuses its own, as fused kernels do.

    With once_differentiable in its place, `autograd.grad` would take the second derivative for
    zero. An `anchor` puts it into the graph even if none of the `arguments` has one.
    """

    @staticmethod
    def forward(ctx: Any, anchor: Tensor | None, run: Callable[..., Any], *arguments: Any) -> Any:
        return run(*arguments)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> None:
        raise UnsupportedError("attention has no second derivative; do not use create_graph=True")


class _WeakHook:
    """A hook on a parameter that runs only while this object lives.

    Python's collector cannot see a cycle through such a hook, and would never free the model.
    """

    def __init__(
        self, register: Callable[..., RemovableHandle], hook: Callable[..., object]
    ) -> None:
        self._hook = hook
        reference = weakref.ref(hook)

        def run(x: Tensor | None) -> object:
            alive = reference()
            return alive(x) if alive else None

        self.registered = run
        self.remove = register(run).remove


class Gradients:
    """Keeps `.grad` equal to the mean over the ranks.

    Averaging is idempotent, so it runs on the accumulated `.grad`. A gradient that changes after
    its bucket has left, or while no step is open, is averaged by an all-reduce of its own.

    Where DDP averages a gradient, or without `averages`, `.grad` is left alone.
    Sets and dicts name a parameter by its `id`, and a bucket by its index.
    """

    def __init__(
        self,
        group: Group,
        sharing: Group,
        averages: bool,
        without_step: Callable[[], None],
        in_pass: Callable[[], bool],
    ) -> None:
        self.group = group
        self._sharing = sharing  # those of its ranks that share this rank's batch
        self.averages = averages
        self._without_step = without_step  # at the first gradient of a pass outside any step
        self._in_pass = in_pass  # whether a backward pass that has entered a step is running
        self._by_ddp: set[int] = set()
        self._by_ddp_is_spent = False  # the next forward pass replaces it
        self.is_idle: Callable[[], bool] = lambda: False  # the running pass is this rank's own
        self.enabled = True  # False inside `no_sync`
        self.may_overlap = True  # or else NCCL gets the buckets only at the end of a pass
        self.wire_format = "f32"
        self.buckets: list[Bucket] = []
        self._parameters: list[nn.Parameter] = []
        self._signature: _Signature = []
        self._members: list[list[nn.Parameter]] = []  # of each bucket
        self._bucket_of: dict[int, int] = {}
        self._hooks: dict[int, list[_WeakHook]] = {}
        self._local: set[int] = set()  # gradients that have an unaveraged part
        self._late: set[int] = set()  # those of them that their bucket does not carry
        self._absent: set[int] = set()  # autograd has last reached them with None for a gradient
        self._waiting: dict[int, set[int]] = {}  # unsent buckets and what they wait for
        self._held: set[int] = set()  # buckets that wait for the end of the pass
        self._sent: list[int] = []
        self._means = Means(group)
        self.queued = False  # whether autograd will call `finish` at the end of the running pass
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
        """Returns whether the buckets are already those for `parameters`."""
        return _signature(parameters) == self._signature

    def track(self, parameters: list[nn.Parameter]) -> bool:
        """Follows the trainable ones of `parameters`. True if the buckets have changed.

        One that is frozen now keeps its hooks, without a bucket: it may be trainable again by the
        backward pass of an earlier step.
        """
        if self.tracks(parameters):
            return False
        trainable = _trainable(parameters)
        for p in trainable:
            if p.dtype not in SUMMABLE:
                raise UnsupportedError(
                    f"cannot average gradients of {p.dtype}; freeze such parameters, or use a real "
                    "type of 16 bits or more"
                )
        frozen = [p for p in parameters if not p.requires_grad and id(p) in self._hooks]
        self.buckets = []
        self._members = []
        self._bucket_of = {id(p): _NO_BUCKET for p in frozen + trainable}
        self._remove_hooks(keep=frozen)
        if self.averages:
            self._fill_buckets(trainable)
        self._register_hooks(trainable)
        self._parameters = trainable + frozen
        self._signature = _signature(parameters)
        self.rewind(in_step=False)
        owners.claim(trainable)
        return self.averages

    def _fill_buckets(self, trainable: list[nn.Parameter]) -> None:
        """Puts the parameters into buckets in their order, with one dtype to a bucket."""
        size = _bucket_bytes(trainable)
        filling: dict[torch.dtype, tuple[int, int]] = {}  # a bucket and its bytes
        for p in trainable:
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

    def _remove_hooks(self, keep: list[nn.Parameter]) -> None:
        for key in self._hooks.keys() - set(map(id, keep)):
            for hook in self._hooks.pop(key):
                hook.remove()

    def _register_hooks(self, trainable: list[nn.Parameter]) -> None:
        for p in trainable:
            hooks = self._hooks[id(p)] = [_WeakHook(p.register_hook, self._interceptor(p))]
            if self.averages:
                hooks.append(_WeakHook(p.register_post_accumulate_grad_hook, self._accumulated))
            if p.grad is not None and compat.in_backward():
                self._local.add(id(p))  # it may have arrived before the hooks

    def rewind(self, in_step: bool, overlap: bool = True) -> None:
        """Follows the daemon's steps, in each of which every bucket can be sent once."""
        if self._in_pass() and compat.in_backward():
            self._means.take_all()
        self._means.drop()
        self._held = set()
        self._sent = []
        self._late = set()
        buckets = enumerate(self._members if in_step else ())
        self._waiting = {i: set(map(id, members)) for i, members in buckets}
        overlap &= self.may_overlap
        self.group.transport.expect_buckets(self.buckets if in_step else (), overlap)

    def drop_stale_means(self) -> None:
        """Forgets those of a pass that has raised, since the script may have reset `.grad`."""
        if self._means.are_pending and not self._in_pass():
            self.rewind(in_step=False)

    def reset(self) -> None:
        """Forgets a backward pass that has failed."""
        self.rewind(in_step=False)
        self._local = set()
        self.queued = False
        self.sharded = False
        self.after_call = False

    def withdraw(self) -> None:
        """Lets the step end within a backward pass. Collective.

        A bucket that one rank has sent needs all ranks. `finish` averages `.grad` again.
        """
        if not (self.enabled and self.buckets):
            return
        sent_here = [index not in self._waiting for index in range(len(self.buckets))]
        sent_anywhere = self._highest(sent_here)
        for index in list(self._waiting):
            if sent_anywhere[index]:
                self._send(index)

    def _highest(self, values: Sequence[int]) -> list[int]:
        """Returns the element-wise maximum over the ranks. Collective."""
        local = torch.tensor(values, dtype=torch.int64, device="cpu")
        return self.group.transport.all_reduce(local, "max").tolist()

    def _interceptor(self, leaf: nn.Parameter) -> Callable[[Tensor], Tensor | None]:
        """A hook that averages what `torch.autograd.grad` returns, since it bypasses `.grad`."""

        def intercept(grad: Tensor | None) -> Tensor | None:
            if self.is_idle():
                return None
            if grad is None:
                self._absent.add(id(leaf))
                return None
            self._absent.discard(id(leaf))
            if not compat.is_returned_by_grad(leaf):
                self.drop_stale_means()
                self._means.take(leaf)  # before autograd adds to `.grad`
                return None
            return self._sharing.mean(grad)

        return intercept

    def _accumulated(self, parameter: Tensor) -> None:
        """Runs when autograd has added to `.grad`, and sends the bucket if that completes it."""
        key = id(parameter)
        if key in self._by_ddp:
            self._by_ddp_is_spent = True
            return
        if not self.averages or (key in self._absent and parameter.grad is None):
            return
        self._local.add(key)
        if not self.enabled:
            return
        if not self.queued:
            self.queued = True
            self._without_step()
        index = self._bucket_of[key]
        own_hook = self._hooks[key][-1].registered
        if compat.last_accumulation_hook(parameter) is not own_hook:  # it may change `.grad`
            if self.group.transport.orders_buckets:
                self._held.add(index)
            else:
                self._late.add(key)
        if index not in self._waiting:
            self._late.add(key)
            return
        self._waiting[index].discard(key)
        if not self._waiting[index] and index not in self._held:
            self._send(index)

    def _send(self, index: int) -> None:
        grads = [p.grad for p in self._members[index]]
        if any(grad is not None and grad.is_sparse for grad in grads):
            raise UnsupportedError("sparse gradients are not supported; set sparse=False")
        transport = self.group.transport
        if transport.orders_buckets:
            transport.queue_bucket(index, functools.partial(self._parts, index))
        else:
            transport.send_bucket(index, self.buckets[index], grads)
        del self._waiting[index]
        self._sent.append(index)

    def _parts(self, index: int) -> list[Part]:
        """Returns the present gradients of a queued bucket, when it starts."""
        return [
            Part(None, None)
            if id(p) in self._by_ddp
            else self._means.expect(p, id(p) in self._local)
            for p in self._members[index]
        ]

    def finish(self) -> None:
        """Completes every gradient. Collective, at the end of a backward pass."""
        self.queued = False
        if self.sharded:
            raise from_shard()
        if not self.is_due:
            return
        self._local -= self._by_ddp
        self._check_not_consumed()
        local_routes = [self._route(p) for p in self._parameters]
        if self.group.transport.orders_buckets:
            routes = self._finish_queued(local_routes)
        else:
            routes = self._finish_sent(local_routes)
        for p in self._parameters:
            if routes[id(p)] == _LATE:
                _grad(p).copy_(self.group.mean(_grad(p)))
        self._local = set()
        self._late = set()
        self._sent = []

    def _check_not_consumed(self) -> None:
        if any(p.grad is None and self._has_left(p) for p in self._parameters):
            raise UnsupportedError(
                "a hook consumed .grad during the backward pass, before it was averaged over the "
                "ranks; step the optimizer after backward(), or, if it averages over all ranks "
                "itself, as ZeRO-2 does, pass average_gradients=False"
            )

    def _route(self, p: nn.Parameter) -> int:
        """Returns how the gradient of `p` must be averaged, as far as this rank knows."""
        if p.grad is None or id(p) not in self._local:
            return _UNUSED
        return _LATE if self._is_late(p) else _BUCKETED

    def _agree(self, local_routes: list[int]) -> dict[int, int]:
        """Returns the route that all ranks take for each parameter. Collective."""
        flags = [self.after_call, not self.after_call]
        *routes, some_have_called, some_have_not = self._highest([*local_routes, *flags])
        if some_have_called and some_have_not:
            raise Error(
                "the ranks call backward() different numbers of times for one forward pass; make "
                "as many calls on each, counting each reentrant checkpoint around the model, or "
                "put all but the last inside `with model.no_sync()`"
            )
        self.after_call = False
        return dict(zip(map(id, self._parameters), routes, strict=True))

    def _finish_sent(self, local_routes: list[int]) -> dict[int, int]:
        """Sends the buckets that any rank needs, writes the means, and returns the routes."""
        routes = self._agree(local_routes)
        for index in list(self._waiting):
            if any(routes[id(p)] != _UNUSED for p in self._members[index]):
                self._send(index)
        for index in self._sent:
            grads = [_grad(p) if routes[id(p)] == _BUCKETED else None for p in self._members[index]]
            self.group.transport.receive_bucket(index, self.buckets[index], grads)
        return routes

    def _finish_queued(self, local_routes: list[int]) -> dict[int, int]:
        """Likewise, but all buckets start first, since another group may be waiting in one."""
        for index in list(self._waiting):
            self._send(index)
        self.group.transport.flush_buckets()
        routes = self._agree(local_routes)
        self._means.take_each(p for p in self._parameters if routes[id(p)] != _UNUSED)
        self._means.drop()
        self.rewind(in_step=False)
        return routes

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
        """Whether the gradient of `p` has missed its bucket, or has no bucket in this pass."""
        index = self._bucket_of[id(p)]
        return id(p) in self._late or (index not in self._waiting and index not in self._sent)


def _trainable(parameters: list[nn.Parameter]) -> list[nn.Parameter]:
    return [p for p in parameters if p.requires_grad and p.numel() > 0]


def _signature(parameters: list[nn.Parameter]) -> _Signature:
    return [(id(p), p.dtype, p.numel(), p.device) for p in _trainable(parameters)]


def _bucket_bytes(trainable: list[nn.Parameter]) -> int:
    """Returns the size at which a bucket is full."""
    total = sum(p.nbytes for p in trainable)
    size = BUCKET_BYTES
    if all(p.is_cpu for p in trainable):
        size = min(size, max(_BUCKET_BYTES_LEAST, total // _BUCKETS_LEAST))
    # Each dtype may leave one bucket partly filled.
    return max(size, total // (BUCKETS_MAX - len(SUMMABLE)))


def _grad(p: nn.Parameter) -> Tensor:
    """Returns `.grad` for writing. It is created if only other ranks have used `p`."""
    if p.grad is None:
        p.grad = torch.zeros_like(p)
    return p.grad.detach()
