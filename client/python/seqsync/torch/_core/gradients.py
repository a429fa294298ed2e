"""Averages parameter gradients over the ranks, in buckets that overlap with the backward pass."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.utils.hooks import RemovableHandle

from seqsync import _c
from seqsync.errors import Error, UnsupportedError
from seqsync.torch._transport.group import SUMMABLE, Group
from seqsync.torch._transport.job import Job
from seqsync.torch._transport.memory import borrow

BUCKET_BYTES = 25 << 20  # larger where the model would need more buckets than the library has
_NO_BUCKET = -1


def after_backward(callback: Callable[[], None]) -> None:
    """Runs `callback` at the end of the backward pass that is under way."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def from_shard() -> Error:
    return Error(
        "backward() started from a shard; compute the loss from the model's outputs, "
        "or with step.sum, step.mean or step.gather"
    )


def own_parameters(module: nn.Module, world_size: int) -> list[nn.Parameter]:
    """The parameters of `module` that FSDP does not manage."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    managed: set[int] = set()
    for child in module.modules() if fsdp else ():
        if not isinstance(child, getattr(fsdp, "FSDPModule", ())):
            continue
        state = child._get_fsdp_state()  # type: ignore[operator]
        groups = getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]
        for entry in (entry for group in groups if group for entry in group.fsdp_params):
            if entry.mesh_info.mesh.size() != world_size:
                raise UnsupportedError(
                    f"FSDP shards {type(child).__name__} over {entry.mesh_info.mesh.size()} of "
                    f"{world_size} ranks; pass fully_shard a mesh of all ranks"
                )
            managed |= {id(entry.sharded_param), id(getattr(entry, "_unsharded_param", None))}
    own = {name: p for name, p in module.named_parameters() if id(p) not in managed}
    for name, parameter in own.items():
        if hasattr(parameter, "device_mesh"):
            raise UnsupportedError(
                f"parameter {name} is a DTensor that no FSDP module inside the model manages; "
                "remove tensor parallelism, or pass seqsync the module that fully_shard was given"
            )
    return list(own.values())


@dataclass(eq=False)
class _Bucket:
    dtype: torch.dtype
    parameters: list[nn.Parameter] = field(default_factory=list)
    elements: int = 0

    def views(self, address: int | None) -> Iterator[tuple[nn.Parameter, Tensor]]:
        flat = borrow(address, (self.elements,), self.dtype)
        parts = flat.split([p.numel() for p in self.parameters])
        return ((p, part.view(p.shape)) for p, part in zip(self.parameters, parts, strict=True))


class Gradients:
    """Keeps `.grad` equal to the mean over the ranks.

    Averaging is idempotent, so it runs on the accumulated `.grad`. A gradient that changes after
    its bucket has left, or while no step is open, is averaged by an all-reduce of its own.
    """

    def __init__(self, group: Group) -> None:
        self.group = group
        self.enabled = True
        self._job: Job | None = None
        self._parameters: list[nn.Parameter] = []
        self._signature: list[tuple[int, torch.dtype, int]] = []
        self._buckets: list[_Bucket] = []
        self._bucket_of: dict[int, int] = {}
        self._hooks: dict[int, list[RemovableHandle]] = {}
        self._local: set[int] = set()  # gradients that have an unaveraged part
        self._late: set[int] = set()  # those of them that their bucket does not carry
        self._waiting: dict[int, set[int]] = {}  # unsent buckets and what they wait for
        self._sent: list[int] = []
        self.queued = False
        self.sharded = False  # the last step has shards, and no backward pass has entered it

    def track(self, parameters: list[nn.Parameter]) -> bool:
        """Follows the trainable ones of `parameters`. True if the buckets have changed.

        One that is frozen now keeps its hooks, without a bucket: it may be trainable again by the
        backward pass of an earlier step.
        """
        trainable = [p for p in parameters if p.requires_grad and p.numel() > 0]
        for p in trainable:
            if p.dtype not in SUMMABLE:
                raise UnsupportedError(f"cannot average gradients of {p.dtype}; use a real type")
        signature = [(id(p), p.dtype, p.numel()) for p in trainable]
        if signature == self._signature:
            return False
        frozen = [p for p in parameters if not p.requires_grad and id(p) in self._hooks]
        self._buckets, self._bucket_of = [], {id(p): _NO_BUCKET for p in frozen}
        for key in self._hooks.keys() - self._bucket_of.keys():
            for hook in self._hooks.pop(key):
                hook.remove()
        total = sum(p.nbytes for p in trainable)
        size = max(BUCKET_BYTES, total // (_c.BUCKETS_MAX - len(SUMMABLE)))
        filling: dict[torch.dtype, int] = {}
        for p in trainable:
            if p.dtype not in filling:
                filling[p.dtype] = len(self._buckets)
                self._buckets.append(_Bucket(p.dtype))
            bucket = self._buckets[filling[p.dtype]]
            self._bucket_of[id(p)] = filling[p.dtype]
            bucket.parameters.append(p)
            bucket.elements += p.numel()
            if bucket.elements * p.itemsize >= size:
                del filling[p.dtype]
            self._hooks[id(p)] = [
                p.register_hook(self._interceptor(p)),
                p.register_post_accumulate_grad_hook(self._accumulated),
            ]
            if p.grad is not None and torch._C._current_graph_task_id() >= 0:
                self._local.add(id(p))  # it may have arrived before the hooks
        self._parameters, self._signature = trainable + frozen, signature
        return True

    def shapes(self) -> list[_c.BucketShape]:
        return [_c.BucketShape(b.elements, _c.PARTIAL, SUMMABLE[b.dtype]) for b in self._buckets]

    def attach(self, job: Job | None) -> None:
        """Uses the buckets of the step that `job` has just begun, or none."""
        self._job, self._sent, self._late = job, [], set()
        buckets = enumerate(self._buckets if job else ())
        self._waiting = {i: {id(p) for p in bucket.parameters} for i, bucket in buckets}

    def reset(self) -> None:
        """Forgets a backward pass that has failed."""
        self.attach(None)
        self._local = set()
        self.queued = self.sharded = False

    def withdraw(self) -> None:
        """Lets the step end within a backward pass. Collective.

        A bucket that one rank has sent needs all ranks. Its mean is not used: `finish` averages
        `.grad` again.
        """
        if self.enabled and self._buckets:
            sent = torch.tensor([i not in self._waiting for i in range(len(self._buckets))])
            for index in self.group.reduce(sent.cpu().int(), _c.MAX).nonzero()[:, 0].tolist():
                if index in self._waiting:
                    self._send(index)

    def _interceptor(self, parameter: nn.Parameter) -> Callable[[Tensor], Tensor | None]:
        """A hook that averages what `torch.autograd.grad` returns, since it bypasses `.grad`."""

        def intercept(grad: Tensor) -> Tensor | None:
            try:
                torch._C._will_engine_execute_node(get_gradient_edge(parameter).node)
            except RuntimeError:  # which it raises for a leaf under autograd.grad
                return self.group.mean(grad)
            return None

        return intercept

    def _accumulated(self, parameter: Tensor) -> None:
        key = id(parameter)
        self._local.add(key)
        if not self.enabled:
            return
        if not self.queued:
            self.queued = True
            after_backward(self.finish)
        index = self._bucket_of[key]
        if index not in self._waiting:
            self._late.add(key)
            return
        self._waiting[index].discard(key)
        if not self._waiting[index]:
            self._send(index)

    def _send(self, index: int) -> None:
        assert self._job
        session = self._job.session
        with session.lock:
            for p, view in self._buckets[index].views(
                session.query("bucket_buffer", session, index)
            ):
                if p.grad is None:
                    view.zero_()
                elif p.grad.is_sparse:
                    raise UnsupportedError("sparse gradients are not supported; set sparse=False")
                else:
                    view.copy_(p.grad.detach())
            session.call("gradient_contribute", self._job.step, index, 1)
        del self._waiting[index]
        self._sent.append(index)

    def finish(self) -> None:
        """Completes every gradient. Collective, at the end of a backward pass."""
        self.queued = False
        if self.sharded:
            raise from_shard()
        if not self.enabled or not self._parameters:
            return
        if any(p.grad is None and self._has_left(p) for p in self._parameters):
            raise UnsupportedError(
                "a hook consumed .grad during the backward pass, before it was averaged over the "
                "ranks; step the optimizer after backward(), and pass seqsync the outermost "
                "module that fully_shard was given"
            )
        unused, bucketed, late = range(3)
        mine = [
            unused if p.grad is None or id(p) not in self._local else bucketed + self._is_late(p)
            for p in self._parameters
        ]
        agreed = self.group.reduce(torch.tensor(mine, device="cpu"), _c.MAX).tolist()
        state = {id(p): value for p, value in zip(self._parameters, agreed, strict=True)}
        for index in list(self._waiting):
            if any(state[id(p)] != unused for p in self._buckets[index].parameters):
                self._send(index)
        for index in self._sent:
            assert self._job
            result = ctypes.c_void_p()
            with self._job.session.lock:
                self._job.session.call(
                    "bucket_wait", self._job.step, index, ctypes.byref(result), None
                )
                for p, mean in self._buckets[index].views(result.value):
                    if state[id(p)] == bucketed:
                        _grad(p).copy_(mean)
        for p in self._parameters:
            if state[id(p)] == late:
                _grad(p).copy_(self.group.mean(_grad(p)))
        self._local, self._late, self._sent = set(), set(), []

    def _has_left(self, p: nn.Parameter) -> bool:
        """Whether this backward pass has produced the gradient of `p`."""
        index = self._bucket_of[id(p)]
        if index in self._waiting:
            return id(p) not in self._waiting[index] and id(p) in self._local
        return id(p) in self._late or index in self._sent

    def _is_late(self, p: nn.Parameter) -> bool:
        index = self._bucket_of[id(p)]
        return id(p) in self._late or (index not in self._waiting and index not in self._sent)


def _grad(p: nn.Parameter) -> Tensor:
    if p.grad is None:
        p.grad = torch.zeros_like(p)
    return p.grad.detach()
