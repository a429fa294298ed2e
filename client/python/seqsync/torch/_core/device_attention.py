"""Attention whose tensors stay on the device, by the schedule of `_plan/schedule.py`.

Autograd keeps this rank's heads of its head group's Q, K and V. The backward pass fetches the K/V of
other head groups again. Either pass computes its own tiles while those are in transit.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._compat import unrecorded
from seqsync.torch._core.attention import no_second_derivative
from seqsync.torch._kernels import tiled, varlen
from seqsync.torch._plan.schedule import Schedule
from seqsync.torch._plan.segments import KernelCall
from seqsync.torch._transport.device import DeviceTransport
from seqsync.torch._transport.memory import upload
from seqsync.torch._transport.ranges import ranged

if TYPE_CHECKING:
    from seqsync.torch._core.step import Step


class DeviceSite(NamedTuple):
    """One attention call of a step."""

    step: Step
    schedule: Schedule
    scale: float

    def start(self, x: Tensor, send: Sequence[int], receive: Sequence[int]) -> Callable[[], Tensor]:
        transport = self.step._group.transport
        assert isinstance(transport, DeviceTransport)
        return transport.start_all_to_all(x, send, receive)

    def _order(self, heads: int, device: torch.device) -> Tensor:
        """Members send [heads, their tokens]. This picks [tokens of the head group, heads] from that."""
        first, count, row = upload(self.schedule.places, device)[:, :, None].unbind(1)
        return (torch.arange(heads, device=device) * count + row.add(first, alpha=heads)).flatten()

    def _splits(self, heads: Sequence[int]) -> list[list[int]]:
        """What this rank holds for each rank, and what each holds for it."""
        plan = self.schedule
        before, after = [0] * plan.head_group.start, [0] * (plan.size - plan.head_group.stop)
        mine = [each * plan.counts[plan.member] for each in heads]
        theirs = [heads[plan.member] * each for each in plan.counts]
        return [before + mine + after, before + theirs + after]

    def to_heads(self, x: Tensor, heads: Sequence[int]) -> Tensor:
        """From [`heads` of each member, own tokens] to [tokens of the head group, own heads]."""
        own, tokens = heads[self.schedule.member], sum(self.schedule.counts)
        arriving = self.start(x.flatten(0, 1), *self._splits(heads))
        order = self._order(own, x.device)
        return arriving().index_select(0, order).view(tokens, own, x.shape[2])

    def to_tokens(self, x: Tensor, heads: Sequence[int]) -> Tensor:
        """The inverse of `to_heads`."""
        rows, tokens = x.flatten(0, 1), self.schedule.counts[self.schedule.member]
        leaving = rows.new_empty(rows.shape).index_copy_(0, self._order(x.shape[1], x.device), rows)
        arrived = self.start(leaving, *reversed(self._splits(heads)))()
        return arrived.view(sum(heads), tokens, x.shape[2])

    def fetch(self, kv: Tensor) -> Callable[[], Tensor]:
        """Starts to fetch the K/V for the calls `later`."""
        plan = self.schedule
        if not plan.passes:
            return lambda: kv[:0] if plan.overlaps else kv
        arriving = self.start(_take(kv, plan.sent), plan.send, plan.receive)
        return arriving if plan.overlaps else lambda: torch.cat([kv, arriving()])

    def head_counts(self) -> tuple[list[int], list[int]]:
        """Those of each member: of Q, and of Q, K and V together."""
        heads = self.schedule.heads
        return [len(q) for q, _ in heads], [len(q) + 2 * len(kv) for q, kv in heads]

    def own_sinks(self, sinks: Tensor) -> Tensor:
        heads = self.schedule.heads[self.schedule.member][0]
        return sinks[heads.start : heads.stop]


def _take(x: Tensor, index: Tensor | None) -> Tensor:
    return x if index is None else x.index_select(0, upload(index, x.device))


def _add(total: Tensor | None, like: Tensor, index: Tensor | None, part: Tensor) -> Tensor:
    """Adds `part` to the rows `index` of `total`, which is None for zeros. Sums are in float32."""
    if total is None and index is None:
        return part
    total = like.new_zeros(like.shape, dtype=torch.float32) if total is None else total.float()
    if index is None:
        return total.add_(part)
    return total.index_add_(0, upload(index, part.device), part.float())


def _attend(site: DeviceSite, q: Tensor, kv: Tensor) -> tuple[Tensor, Tensor]:
    result: tuple[Tensor, Tensor] | None = None
    arriving = site.fetch(kv)
    for calls in (site.schedule.own, site.schedule.later):
        keys = kv if calls is site.schedule.own else arriving()
        for call in calls:
            k, v = _take(keys, call.keys).chunk(2, 1)
            part = varlen.forward(call, _take(q, call.rows), k, v, site.scale)
            if result is None and call.rows is None:
                result = part
                continue
            out, lse = result = (result[0].float(), result[1]) if result else tiled.nothing_seen(q)
            rows = _take(out, call.rows), _take(lse, call.rows)
            tiled.merge(*rows, *part)
            if call.rows is not None:
                out.index_copy_(0, upload(call.rows, q.device), rows[0])
                lse.index_copy_(0, upload(call.rows, q.device), rows[1])
    return result or tiled.nothing_seen(q)


def _gradients(site: DeviceSite, kv: Tensor, rows: list[Tensor]) -> tuple[Tensor, Tensor]:
    """Those of q and `kv`. `rows` are as for `varlen.backward`."""
    plan, q, dq = site.schedule, rows[0], None

    def run(calls: Sequence[KernelCall], keys: Tensor) -> Tensor:
        nonlocal dq
        total = None
        for call in calls:
            k, v = _take(keys, call.keys).chunk(2, 1)
            parts = varlen.backward(call, [_take(x, call.rows) for x in rows], k, v, site.scale)
            dq = _add(dq, q, call.rows, parts[0])
            total = _add(total, keys, call.keys, torch.cat(parts[1:], 1))
        return keys.new_zeros(keys.shape) if total is None else total

    arriving = site.fetch(kv)
    dkv = run(plan.own, kv) if plan.overlaps else None
    others = run(plan.later, arriving())
    if dkv is None:
        dkv, others = others[: len(kv)], others[len(kv) :]
    if plan.passes:
        dkv = _add(dkv, kv, plan.sent, site.start(others.to(kv.dtype), plan.receive, plan.send)())
    return torch.zeros_like(q) if dq is None else dq, dkv


def _padded(x: Tensor, width: int) -> Tensor:
    """The kernels need one head_dim, a multiple of 8. Zeros change no product."""
    return x if x.shape[2] == width else F.pad(x, (0, width - x.shape[2]))


def _aligned(x: Tensor) -> Tensor:
    """The kernels load 16 bytes at a time."""
    *strides, last = x.stride()
    is_aligned = last == 1 and not any(n % 8 for n in (*strides, x.storage_offset()))
    return x if is_aligned else x.new_empty(x.shape).copy_(x)


class DeviceAttention(torch.autograd.Function):
    """Takes and returns shards in the layout of the schedule's plan."""

    @staticmethod
    @unrecorded
    @ranged("attention")
    def forward(
        ctx: Any, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, site: DeviceSite
    ) -> Tensor:
        ctx.site, ctx.shapes, plan = site, [x.shape for x in (q, k, v)], site.schedule
        width = -(-max(q.shape[2], v.shape[2]) // 8) * 8
        inputs, (heads, all_heads) = [_padded(x, width) for x in (q, k, v)], site.head_counts()
        with torch.autocast(q.device.type, enabled=False):
            if len(plan.head_group) > 1:
                x = _take(torch.cat([x.transpose(0, 1) for x in inputs]), plan.picked)
                q, kv = site.to_heads(x, all_heads).tensor_split([heads[plan.member]], 1)
            else:
                q, kv = _aligned(inputs[0]), _aligned(torch.cat(inputs[1:], 1))
            out, lse = _attend(site, q, kv)
            if sinks is not None:
                out, lse = tiled.with_sinks(out, lse, site.own_sinks(sinks))
            result = out = out.to(q.dtype)
            if len(plan.head_group) > 1:
                result = site.to_tokens(out, heads).transpose(0, 1)
        ctx.save_for_backward(kv, sinks, q, out, lse)
        if len(plan.head_group) == 1 and width == v.shape[2]:
            return result
        return result[:, :, : v.shape[2]].clone(memory_format=torch.contiguous_format)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        ctx.site.step._check_backward()
        anchor = grads[0].new_empty(0).requires_grad_()  # the saved tensors have no graph
        return *_Gradients.apply(ctx.site, ctx.shapes, anchor, *grads, *ctx.saved_tensors), None


class _Gradients(torch.autograd.Function):
    """The backward pass of `DeviceAttention`, as a function that refuses its own."""

    @staticmethod
    @ranged("attention")
    def forward(
        ctx: Any, site: DeviceSite, shapes: list[torch.Size], _: Tensor, *tensors: Tensor
    ) -> tuple[Tensor | None, ...]:
        grad, kv, sinks, q, out, lse = tensors
        plan, (heads, all_heads), d_sinks = site.schedule, site.head_counts(), None
        sizes, grad = [shape[1] for shape in shapes], _padded(grad, q.shape[2])
        with torch.autocast(q.device.type, enabled=False):
            grad = site.to_heads(grad.transpose(0, 1), heads) if len(plan.head_group) > 1 else grad
            dq, dkv = _gradients(site, kv, [q, out, lse, _aligned(grad)])
            if sinks is not None:
                d_sinks = torch.zeros_like(sinks)
                own = tiled.sink_gradient(site.own_sinks(sinks), out, lse, grad)
                site.own_sinks(d_sinks).copy_(own)
            if len(plan.head_group) > 1:
                x = site.to_tokens(torch.cat([dq.to(q.dtype), dkv.to(q.dtype)], 1), all_heads)
                total, picked = x.new_empty(sum(sizes), *x.shape[1:]), upload(plan.picked, x.device)
                if len(x) == len(total):
                    total.index_copy_(0, picked, x)
                else:  # several members have the same K/V head
                    total = _add(None, total, plan.picked, x)
                parts = total.transpose(0, 1).split(sizes, 1)
            else:
                parts = dq, *dkv.chunk(2, 1)
        if len(plan.head_group) == 1 and not plan.passes:
            site.step._group.transport.advance_buckets()
        return *(x[:, :, : shape[2]] for x, shape in zip(parts, shapes, strict=True)), d_sinks

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> None:
        raise no_second_derivative()
