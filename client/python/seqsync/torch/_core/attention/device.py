"""Attention whose tensors stay on the device, by the schedule of `_plan/schedule.py`.

The ranks form head groups. Within one they trade tokens for heads (Ulysses), and between them they
pass K/V:

    q, kv = site.qkv_to_heads(q, k, v)   # all tokens of the head group, this rank's heads
    out, lse = _attend(site, q, kv)      # fetches the K/V of other head groups
    out = site.out_to_tokens(out)        # this rank's tokens, all heads

Autograd keeps this rank's heads of its head group's Q, K and V. The backward pass fetches the K/V
of other head groups again. They come in rounds: while a rank computes on the K/V of one round,
those of the next are in transit, and so are the gradients of the previous one.
"""

from __future__ import annotations

import contextlib
import math
import weakref
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._core.attention import kept
from seqsync.torch._core.attention.head_exchange import HeadExchanges, lasting_indices, new_indices
from seqsync.torch._core.averaging.gradients import Adjoint
from seqsync.torch._core.step_state import StepState
from seqsync.torch._internals.compat import unrecorded
from seqsync.torch._kernels import names, tiled, varlen
from seqsync.torch._kernels.options import Backward, Options
from seqsync.torch._plan.indices import Ranges
from seqsync.torch._plan.schedule import Round, Schedule
from seqsync.torch._plan.segments import VarlenCall
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._transport.device import DeviceTransport
from seqsync.torch._transport.exchanges import all_to_all, transfers
from seqsync.torch._transport.layout import Layout
from seqsync.torch._transport.memory import upload
from seqsync.torch._transport.ranges import ranged


class DeviceSite(NamedTuple):
    """One attention call on the device transport."""

    step: StepState
    layer: Layer
    planned: Layout  # of the plan from which the schedule was made
    schedule: Schedule
    exchanges: HeadExchanges
    options: Options
    pairs: Counter[str]  # of a query and a key, roughly, by the fastest kernel that serves them
    kernels: Counter[str]  # the calls of those that have run

    @classmethod
    def plan(cls, step: StepState, problem: varlen.Problem) -> DeviceSite:
        """Returns the site of a call. The first one of its layer in a step is collective.

        The step keeps the schedule, so that the backward pass needs no step of the daemon.
        """
        layer = problem.layer
        if layer not in step.schedules:
            job = step.resume(layer)
            schedule = job.schedule(layer, step.settings.speeds, problem.pads())
            step.schedules[layer] = (job.layout, schedule, HeadExchanges.of(schedule))
        return cls(step, layer, *step.schedules[layer], problem.options, Counter(), Counter())

    def run(
        self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, slot: kept.KeptCall | None
    ) -> Tensor:
        layout = self.step.layout
        q = layout.move(q, self.planned)
        if not self.layer.cross:
            k = layout.move(k, self.planned)
            v = layout.move(v, self.planned)
        out = DeviceAttention.apply(q, k, v, sinks, self, slot)
        return self.planned.move(out, layout)

    @property
    def splits_heads(self) -> bool:
        return len(self.schedule.head_group) > 1

    @property
    def transport(self) -> DeviceTransport:
        transport = self.step.group.transport
        assert isinstance(transport, DeviceTransport)
        return transport

    def start_heads(
        self, name: Hashable, x: Tensor, send: Sequence[int], receive: Sequence[int]
    ) -> Callable[[], Tensor]:
        """Starts an all-to-all in the head group, and returns a function that waits for it.

        `name` tells it from the other exchanges of the schedule.
        """
        key = weakref.ref(self.schedule), name
        ranks = self.schedule.head_group
        return self.transport.start_exchange(x, send, receive, ranks, all_to_all, key)

    def start_round(
        self, name: Hashable, x: Tensor, send: Sequence[int], receive: Sequence[int]
    ) -> Callable[[], Tensor]:
        """Likewise for the sends and receives among the ranks that have the same heads."""
        key = weakref.ref(self.schedule), name
        ranks = self.schedule.same_heads
        return self.transport.start_exchange(x, send, receive, ranks, transfers, key)

    def qkv_to_heads(self, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        """Returns this rank's heads of the head group's Q, K and V, side by side."""
        width = self.layer.kernel_width
        operands = padded(q, width), padded(k, width), padded(v, width)
        return self.exchanges.qkv.to_heads(partial(self.start_heads, "QKV"), operands)

    def gradients_to_tokens(self, grads: list[Tensor]) -> tuple[Tensor, ...]:
        """The adjoint of `qkv_to_heads`. It empties `grads`, to free them before the exchange."""
        for position in range(len(grads)):
            grads[position] = grads[position].to(self.layer.dtype)
        start = partial(self.start_heads, "dQKV")
        return self.unpadded(self.exchanges.qkv.to_tokens(start, grads))

    def out_to_tokens(self, out: Tensor) -> Tensor:
        return self.exchanges.out.to_tokens(partial(self.start_heads, "out"), [out])[0]

    def gradient_to_heads(self, grad: Tensor) -> Tensor:
        """The adjoint of `out_to_tokens`."""
        return self.exchanges.out.to_heads(partial(self.start_heads, "dout"), [grad])

    def unpadded(self, qkv: Sequence[Tensor]) -> tuple[Tensor, ...]:
        """Undoes `padded` for Q, K and V."""
        layer = self.layer
        if layer.dim == layer.value_dim == layer.kernel_width:
            return tuple(qkv)
        q, k, v = qkv
        return q[:, :, : layer.dim], k[:, :, : layer.dim], v[:, :, : layer.value_dim]

    def index_of(self, rows: Ranges | None, device: torch.device) -> Tensor | None:
        """Returns the indices of `rows` on `device`. None stands for all rows."""
        if rows is None:
            return None
        if len(self.schedule.rounds) <= 1:
            return lasting_indices(rows, device)
        # Kept for all rounds, the indices would grow with the whole sequence.
        return new_indices(rows, device)

    def local_sinks(self, sinks: Tensor) -> Tensor:
        """Returns a view of the sinks of this rank's query heads."""
        heads, _ = self.schedule.heads[self.schedule.member]
        return sinks[heads.start : heads.stop]


def _take(x: Tensor, index: Tensor | None) -> Tensor:
    """Returns the rows `index` of `x`. None stands for all rows."""
    return x if index is None else x.index_select(0, upload(index, x.device))


def _add(total: Tensor | None, template: Tensor, index: Tensor | None, term: Tensor) -> Tensor:
    """Adds `term` to the rows `index` of `total`, and returns the result. Sums are in float32.

    A `total` of None stands for zeros in the shape of `template`.
    """
    if total is None:
        if index is None:
            return term
        total = template.new_zeros(template.shape, dtype=torch.float32)
    else:
        total = total.float()
    if index is None:
        return total.add_(term)
    return total.index_add_(0, upload(index, term.device), term.float())


class _Prefetcher:
    """Fetches the K/V of the schedule's rounds, one round ahead of the kernels."""

    def __init__(self, site: DeviceSite, kv: Tensor, name: str) -> None:
        self._site = site
        self._name = name
        self._kv = kv
        self._rounds = iter(site.schedule.rounds)
        self._number = 0  # of the next round
        self._start_next()

    def _start_next(self) -> None:
        self._wait: Callable[[], Tensor] | None = None  # frees the previous send buffer
        if round_ := next(self._rounds, None):
            leaving = _take(self._kv, self._site.index_of(round_.sent, self._kv.device))
            name = self._name, self._number
            self._wait = self._site.start_round(name, leaving, round_.send, round_.receive)
            self._number += 1

    def take(self) -> Tensor:
        """Returns the K/V for the calls of the next round. Drop them before taking more."""
        assert self._wait
        arrived = self._wait()
        self._start_next()
        return torch.cat([self._kv, arrived]) if self._site.schedule.appends else arrived


def _attend(
    site: DeviceSite, q: Tensor, kv: Tensor, sinks: Tensor | None
) -> tuple[Tensor, Tensor, list[Backward]]:
    """Returns the output and the log-sum-exp, merged over all kernel calls of the schedule.

    The third result has the backward pass of each call.
    """
    backwards: list[Backward] = []
    merged: tuple[Tensor, Tensor] | None = None

    def run(calls: Sequence[VarlenCall], keys: Tensor) -> None:
        nonlocal merged
        for call in calls:
            q_index = site.index_of(call.rows, q.device)
            k, v = _take(keys, site.index_of(call.keys, q.device)).chunk(2, 1)
            queries = _take(q, q_index)
            kernel = varlen.choose(call, queries, k, v, site.options)
            site.pairs[kernel.name] += len(queries) * call.k_longest
            if kernel.name == names.CUDNN:
                choices = site.step.kernel_choices
                kernel = choices.instead_of_cudnn(site.layer, call, queries, k, site.options)
            site.kernels[kernel.name] += 1
            part, part_lse, backward = kernel.run(call, queries, k, v, site.options)
            backwards.append(backward)
            del queries, k, v  # which may be copies
            if merged is None and q_index is None:  # the first call covers all rows
                merged = part, part_lse
            else:
                merged = merged or tiled.nothing_seen(q)
                merged = merged[0].float(), merged[1]
                _merge_rows(*merged, q_index, (part, part_lse))
            del part  # before the next kernel allocates its own

    remote = _Prefetcher(site, kv, "KV")
    run(site.schedule.own, kv)
    for round_ in site.schedule.rounds:
        run(round_.calls, remote.take())
    out, lse = merged or tiled.nothing_seen(q)
    if sinks is not None:
        out, lse = tiled.with_sinks(out, lse, site.local_sinks(sinks))
    return out.to(q.dtype), lse, backwards


def _merge_rows(
    out: Tensor, lse: Tensor, rows: Tensor | None, result: tuple[Tensor, Tensor]
) -> None:
    """Merges the result of one kernel call into the `rows` of `out` and `lse`, in place."""
    out_rows = _take(out, rows)
    lse_rows = _take(lse, rows)
    tiled.merge(out_rows, lse_rows, *result)
    if rows is not None:
        out.index_copy_(0, rows, out_rows)
        lse.index_copy_(0, rows, lse_rows)


def _gradients(
    site: DeviceSite, kv: Tensor, rows: list[Tensor], backwards: Iterator[Backward]
) -> tuple[Tensor, Tensor]:
    """Returns the gradients of q and `kv`. `rows` are as for `Backward`."""
    plan = site.schedule
    q, *_ = rows
    dq: Tensor | None = None
    dkv: Tensor | None = None
    returning: list[tuple[Round, Callable[[], Tensor]]] = []  # at most one

    def run(calls: Sequence[VarlenCall], keys: Tensor) -> Tensor:
        """Adds to `dq`, and returns the gradient of `keys`."""
        nonlocal dq
        total = None
        for call in calls:
            q_index = site.index_of(call.rows, q.device)
            k_index = site.index_of(call.keys, q.device)
            k, v = _take(keys, k_index).chunk(2, 1)
            call_dq, *call_dkv = next(backwards)([_take(x, q_index) for x in rows], k, v)
            dq = _add(dq, q, q_index, call_dq)
            del call_dq, k, v
            term = torch.cat(call_dkv, 1)
            del call_dkv
            total = _add(total, keys, k_index, term)
            del term  # before the next kernel allocates its own
        return keys.new_zeros(keys.shape) if total is None else total

    def add_returned() -> None:
        """Waits for the gradients that are in transit, and adds them to `dkv`."""
        nonlocal dkv
        if not returning:
            return
        round_, wait = returning.pop()
        index = site.index_of(round_.sent, kv.device)
        assert index is not None
        # One launch for each rank fixes the order of the sum on a GPU. A schedule of one round, as
        # on one node, saves those launches.
        sizes = round_.send if len(plan.rounds) > 1 else [len(index)]
        sizes = [size for size in sizes if size] or [0]
        for part, term in zip(torch.split(index, sizes), torch.split(wait(), sizes), strict=True):
            dkv = _add(dkv, kv, part, term)

    remote = _Prefetcher(site, kv, "KV again")
    if not plan.appends:
        dkv = run(plan.own, kv)
    for number, round_ in enumerate(plan.rounds):
        leaving = run(round_.calls, remote.take())
        if plan.appends:
            dkv, leaving = leaving.tensor_split([len(kv)])
        leaving = leaving.to(kv.dtype)
        add_returned()
        # The gradients of fetched K/V go back the way that those came.
        wait = site.start_round(("dKV", number), leaving, round_.receive, round_.send)
        returning.append((round_, wait))
    add_returned()
    assert dkv is not None
    return torch.zeros_like(q) if dq is None else dq, dkv


def padded(x: Tensor, width: int) -> Tensor:
    """Widens the heads for the kernels. Zeros change no product."""
    return x if x.shape[2] == width else F.pad(x, (0, width - x.shape[2]))


def _aligned(x: Tensor) -> Tensor:
    """The kernels load 16 bytes at a time."""
    *strides, last = x.stride()
    is_aligned = last == 1 and math.gcd(*strides, x.storage_offset()) % 8 == 0
    return x if is_aligned else x.new_empty(x.shape).copy_(x)


def _without_autocast(device_type: str) -> contextlib.AbstractContextManager[object]:
    if torch.is_autocast_enabled(device_type):
        return torch.autocast(device_type, enabled=False)
    return contextlib.nullcontext()


class DeviceAttention(torch.autograd.Function):
    """Takes and returns shards in the layout of the schedule's plan."""

    @staticmethod
    @unrecorded
    @ranged("attention")
    def forward(
        ctx: Any,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        sinks: Tensor | None,
        site: DeviceSite,
        slot: kept.KeptCall | None,
    ) -> Tensor:
        ctx.site = site
        value_dim = v.shape[2]
        width = site.layer.kernel_width

        with _without_autocast(q.device.type):
            if site.splits_heads:
                query_heads, *_ = site.exchanges.qkv.local_heads
                q, kv = site.qkv_to_heads(q, k, v).tensor_split([query_heads], 1)
            else:
                q = _aligned(padded(q, width))
                kv = _aligned(torch.cat([padded(k, width), padded(v, width)], 1))
            out, lse, backwards = kept.compute(
                slot, (site.layer, site.schedule), lambda: _attend(site, q, kv, sinks)
            )
            result = site.out_to_tokens(out) if site.splits_heads else out

        if any(ctx.needs_input_grad):
            # As a saved tensor, the number is replaced by that of a checkpoint's recomputation,
            # which may have had other kernels or dropout masks.
            number = torch.tensor(len(site.step.kernel_backwards), device="cpu")
            site.step.kernel_backwards.append(backwards)
            ctx.save_for_backward(kv, sinks, q, out, lse, number)
        if width != value_dim:
            return result[:, :, :value_dim].clone(memory_format=torch.contiguous_format)
        # Autograd forbids a write to a view from here, but nothing shares the exchange's result.
        return result.contiguous().detach() if site.splits_heads else result

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        ctx.site.step.check_in_backward()
        anchor = grads[0].new_empty(0).requires_grad_()  # the saved tensors have no graph
        return *Adjoint.apply(anchor, _backward, ctx.site, *grads, *ctx.saved_tensors), None, None


@ranged("attention")
def _backward(site: DeviceSite, *tensors: Tensor) -> tuple[Tensor | None, ...]:
    """The backward pass of `DeviceAttention`."""
    grad, kv, sinks, q, out, lse, number = tensors
    backwards = iter(site.step.kernel_backwards[int(number)])
    grad = padded(grad, q.shape[2])
    d_sinks = None
    with _without_autocast(q.device.type):
        if site.splits_heads:
            grad = site.gradient_to_heads(grad)
        dq, dkv = _gradients(site, kv, [q, out, lse, _aligned(grad)], backwards)
        if sinks is not None:
            d_sinks = torch.zeros_like(sinks)
            local_d_sinks = tiled.sink_gradient(site.local_sinks(sinks), out, lse, grad)
            site.local_sinks(d_sinks).copy_(local_d_sinks)
        if site.splits_heads:
            grads = [dq, dkv]
            del grad, dq, dkv
            dqkv = site.gradients_to_tokens(grads)
        else:
            dqkv = site.unpadded([dq, *dkv.chunk(2, 1)])

    has_communicated = site.splits_heads or site.schedule.rounds
    if not has_communicated:
        site.step.group.transport.advance_buckets()
    return *dqkv, d_sinks
