"""Moves plain tensors into an order and out of it.

A plain operand is broadcast from the script, and its gradient is summed there. A whole result stays
only in the script. Between these entries and exits, the gradient of a whole tensor is the mean over
the ranks, as everywhere in `_sharded`.

Note [Saved operands]
Autograd saves an operand itself, so its backward pass reads what the script has written to it since
through `.data`, as block swapping does. The script therefore sends each saved operand again, just
before the nodes that need it. A checkpoint saves none, and its recomputation sends them anyway.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.weak import TensorWeakRef

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._sharded.logits.copies import mark_weight
from seqsync.torch._sharded.operators import tensors_in
from seqsync.torch._sharded.semantics import foreign
from seqsync.torch._sharded.tensor import Sharded, entries
from seqsync.torch._single import backward, copies, messages, overlap
from seqsync.torch._single.copies import Delivery, Form, OperandCopy
from seqsync.torch._single.process import lock, number_of, process

Transfer = Callable[[], Tensor]  # sends an operand, and returns what the script computes with

_ORIGINAL = "_seqsync_original"


class _Operand(NamedTuple):
    """Describes a plain operand of the running order. It does not keep its memory."""

    values: Callable[[], Any]  # the script's tensor or a helper's storage, if something holds that
    form: Form
    copy: OperandCopy | None
    weight: Callable[[], Any]  # the script's parameter, of which it is an alias


class Sent:
    nbytes = 0  # so far, without those that the helpers have kept
    saved_bytes = 0  # so far, of the operands that autograd may have saved


class _Thread(threading.local):
    def __init__(self) -> None:
        self.operands: list[_Operand] = []
        self.order = 0  # to which they belong
        self.first_node = 0  # the number of the next autograd node, as the first of them came


_thread = _Thread()


def describe(x: Tensor) -> tuple[Any, Transfer]:
    """Returns how a helper gets the dense `x`, and how the script sends it."""
    with compat.without_subclasses():
        values = copies.without_gaps(x.detach().resolve_conj().resolve_neg())
    has_gradient = x.requires_grad and torch.is_grad_enabled()
    copy = copies.copy_of(x) if values.nbytes >= copies.LARGE_BYTES else None
    action = copy.action(x, values) if copy else Delivery.SEND
    number = number_of(copy) if copy else None
    form = Form.of(values)
    transfer = functools.partial(_send, x, has_gradient, values, copy, action)
    return (_receive, (*form, has_gradient, number, int(action))), transfer


def _send(
    x: Tensor, has_gradient: bool, values: Tensor, copy: OperandCopy | None, action: Delivery
) -> Tensor:
    if copy and action == Delivery.USE:
        copy.check(values)
    elif action == Delivery.EARLY:
        Sent.nbytes += values.nbytes
        copies.send_early(values)
    else:
        broadcast(values)
    if copy and action == Delivery.KEEP:
        copy.keep(values)
        Sent.nbytes -= copy.nbytes
    if _may_be_saved():
        if not x.is_contiguous():
            vars(values)[_ORIGINAL] = x.detach()  # as long as autograd keeps `values`
        weight = TensorWeakRef(x) if isinstance(x, nn.Parameter) else _nothing
        Sent.saved_bytes += values.nbytes
        _note(_Operand(TensorWeakRef(values), Form.of(values), copy, weight))
    return _enter(x if has_gradient else None, values, number_of(copy) if copy else None)


def _receive(*description: Any) -> Tensor:
    *fields, has_gradient, number, action = description
    form = Form(*fields)
    values = form.new() if number is None else copies.memory_for(number, form, action)
    if action == Delivery.EARLY:
        overlap.receive(copies.memory_of(values))
    elif action != Delivery.USE:
        broadcast(values)
    if _may_be_saved():
        _note(_Operand(compat.weak_storage(values), form, None, _nothing))
    return _enter(backward.new_anchor() if has_gradient else None, values, number)


def broadcast(x: Tensor) -> None:
    """Takes a tensor without gaps."""
    if x.numel():
        memory = copies.memory_of(x)
        Sent.nbytes += memory.nbytes
        process.group.transport.broadcast_as_ordered(memory)


def _enter(source: Tensor | None, values: Tensor, number: int | None) -> Tensor:
    if source is None:
        return values if number is None else mark_weight(values, number)
    return foreign.mark_covered(compat.raw_apply(_Entry)(source, [values]))


def leave(x: Tensor) -> Tensor:
    """Hands the whole `x` to the script's own code."""
    if not x.requires_grad:
        return x
    return compat.raw_apply(_Exit)(x) if torch.is_grad_enabled() else x.detach()


# See Note [Saved operands].


def _may_be_saved() -> bool:
    return torch.is_grad_enabled() and not compat.told.in_checkpoint


def _nothing() -> None:
    """Is a weak reference that leads nowhere."""


def _note(operand: _Operand) -> None:
    if not _thread.operands or _thread.order != process.orders:
        _thread.operands = []
        _thread.order = process.orders
        _thread.first_node = compat.next_node_number()
    _thread.operands.append(operand)


def send_again_before(result: object) -> None:
    """Precedes the backward pass of the running order with a broadcast of its saved operands."""
    operands, _thread.operands = _thread.operands, []
    if not operands or _thread.order != process.orders:
        return
    hook = functools.partial(_send_again, process.orders, operands, [0])
    for y in tensors_in([result], []):
        for local in entries(y) if type(y) is Sharded else [y]:
            # A later write to the base would replace the node of a view.
            new = next(filter(_is_new, (compat.base_of(local), local)), None)
            if new is not None and new.grad_fn:  # A tensor's hook would also run where a pass ends.
                new.grad_fn.register_prehook(hook)


def _is_new(x: Tensor) -> bool:
    return x.grad_fn is not None and compat.node_number(x.grad_fn) >= _thread.first_node


def _send_again(order: int, operands: list[_Operand], latest_pass: list[int], _: object) -> None:
    if latest_pass[0] == backward.PassCounts.begun:
        return
    latest_pass[0] = backward.PassCounts.begun
    saved = [x.values() for x in operands]
    due = []
    for position, (values, operand) in enumerate(zip(saved, operands, strict=True)):
        if process.helpers and values is not None:
            _refresh(values)
            _check_data(operand.weight(), values)
            if operand.copy and operand.copy.hash is not None:
                operand.copy.check(values)
            else:
                due.append(position)
    with lock, torch.no_grad():
        for position in backward.meet(("the operands", order), due):
            values, form = saved[position], operands[position].form
            if not process.helpers:
                values = form.new() if values is None else form.view(values)
            broadcast(values.data)


def _refresh(values: Tensor) -> None:
    """`values` may be a copy of an operand with gaps."""
    original = vars(values).get(_ORIGINAL)
    if original is not None and original.data_ptr() != values.data_ptr():
        copies.without_repeats(values.data).copy_(copies.without_repeats(original))


def _check_data(weight: Tensor | None, values: Tensor) -> None:
    """After `weight.data = new`, some of PyTorch's operators use the old values, and some not."""
    if type(weight) is not nn.Parameter or weight.data_ptr() == values.data_ptr():
        return
    is_alike = weight.shape == values.shape and weight.device == values.device
    if is_alike and not torch.equal(weight.to(values.dtype), values):
        raise UnsupportedError(
            "the script has assigned other values to .data of a weight between a split call and "
            "its backward pass; do that after backward()"
        )


class _Entry(torch.autograd.Function):
    """Takes the script's operand, or in a helper an empty leaf."""

    @staticmethod
    def forward(ctx: Any, source: Tensor, values: list[Tensor]) -> Tensor:
        ctx.order = process.orders
        ctx.set_materialize_grads(False)
        backward.note_border(ctx, backward.entries, source)
        ctx.form = Form.of(values[0])
        return values.pop()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor | None) -> tuple[Tensor | None, None]:
        with lock:
            (grad,) = grads
            if not backward.meet(("an operand's gradient", ctx.order), grad is not None):
                return None, None
            if grad is None:
                grad = torch.zeros(ctx.form.shape, dtype=ctx.form.dtype, device=ctx.form.device)
            total = messages.on_all_ranks(None, _mean_on_script, grad)
        return total if process.helpers else None, None


def _mean_on_script(grad: Tensor) -> Tensor:
    group = process.group
    if torch.is_grad_enabled():  # for a second derivative
        return leave(group.mean(grad))
    wide = torch.promote_types(grad.dtype, torch.float32) if grad.itemsize > 1 else torch.float32
    total = grad.to(wide, memory_format=torch.contiguous_format, copy=True)
    if total.numel():
        group.transport.reduce_as_ordered(
            torch.view_as_real(total) if total.is_complex() else total
        )
    return total.div_(group.size).to(grad.dtype) if process.helpers else total


class _Exit(torch.autograd.Function):
    """The script's gradient counts for all ranks. A helper begins its pass here, with zeros."""

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        ctx.order = process.orders
        ctx.set_materialize_grads(False)
        ctx.shape = x.shape
        result = x.detach() if process.helpers else x.new_empty(0)
        backward.note_border(ctx, backward.exits, result)
        return result

    @staticmethod
    def backward(ctx: Any, *grads: Tensor | None) -> Tensor | None:
        (grad,) = grads
        if process.helpers:
            backward.begin()
        if torch.is_grad_enabled():
            return _differentiable(ctx, grad)
        if grad is None:
            return None
        return grad * process.group.size if process.helpers else grad.new_zeros(ctx.shape)


def _differentiable(ctx: Any, grad: Tensor | None) -> Tensor | None:
    """For a second derivative, all ranks need the same graph behind the script's gradient."""
    with lock:
        wish = None if grad is None else grad.requires_grad
        has_gradient = backward.meet(("a result's gradient", ctx.order), wish)
        if has_gradient is None or grad is None:
            return None
        values = grad.detach().contiguous() if process.helpers else grad.new_empty(ctx.shape)
        broadcast(values)
        source = grad if process.helpers else backward.new_anchor()
        return _enter(source if has_gradient else None, values, None)


def exit_at_wrapper(x: Sharded) -> Tensor | None:
    """Returns a helper's root for the gradient that C++ code passes to `x` in the script."""
    with compat.without_subclasses(), torch.enable_grad():
        return None if process.helpers else compat.raw_apply(_ZerosForWrapper)(x)


class _ZerosForWrapper(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Sharded) -> Tensor:
        ctx.shape = x.shape
        return torch.empty(0, dtype=x.dtype, device=x.device)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Tensor:
        return grads[0].new_zeros(()).expand(ctx.shape)
