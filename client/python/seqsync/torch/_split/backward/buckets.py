"""Keeps the gradients of earlier turns in DDP's buckets, which are idle until the average.

After `zero_grad()`, the plain run has no gradients while its activations peak. A second turn would
run beside all gradients of the first one.

Only the memory behind each `.grad` moves, and the tensor stays the same object. A gradient gets
memory of its own again before DDP reads it, so neither DDP nor the script finds it in a bucket.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from seqsync.torch._core.gpu import allocator
from seqsync.torch._internals import compat
from seqsync.torch._split.backward.gradients import removing_hooks
from seqsync.torch._split.state.weight_access import gradients_of


class IdleBuckets:
    """Holds the gradients that are in the buckets of one DDP."""

    def __init__(self) -> None:
        self._held: dict[int, tuple[Tensor, Tensor]] = {}  # a weight and its gradient, by its id

    @contextlib.contextmanager
    def filling(self, ddp: Any) -> Iterator[None]:
        """Moves each gradient into its bucket as soon as the block's backward pass creates it.

        A gradient from before the block stays where it is, since the script may have a view of it.
        """
        slots = compat.bucket_slots(ddp)
        with removing_hooks() as handles:
            with torch.enable_grad():
                for (p, slot), grad in zip(slots, gradients_of([p for p, _ in slots]), strict=True):
                    if p.requires_grad and grad is None:
                        hook = functools.partial(self._move_in, p, slot)
                        handles.append(compat.node_of(p).register_hook(hook))
            yield

    def _move_in(self, p: Tensor, slot: Tensor, *_: object) -> None:
        (grad,) = gradients_of([p])
        if type(grad) is not Tensor or grad.layout != torch.strided or id(p) in self._held:
            return
        if (grad.shape, grad.dtype, grad.device) == (slot.shape, slot.dtype, slot.device):
            # It may have other strides, as for channels_last.
            dense = grad if grad.is_contiguous() else torch.empty_like(grad, device="meta")
            grad.data = slot.as_strided(grad.shape, dense.stride()).copy_(grad)
            self._held[id(p)] = p, grad

    @contextlib.contextmanager
    def emptying(self) -> Iterator[None]:
        """Surrounds a backward pass in which DDP averages all gradients.

        Each leaves its bucket once the pass has added to it. So their memory grows while that
        of the activations shrinks, as in the plain run. Leaving earlier would put a third copy
        of a large embedding's gradient beside the new one and its quotient.
        """
        with removing_hooks() as handles:
            with torch.enable_grad():
                for p, _ in list(self._held.values()):
                    handles += self._hooks_to_move_out(p)
            yield

    def _hooks_to_move_out(self, p: Tensor) -> list[RemovableHandle]:
        (present,) = gradients_of([p])
        if not p.requires_grad or present is not self._held[id(p)][1]:
            self._move_out(p)  # The pass may skip it, and DDP would still overwrite its slot.
            return []
        hook = functools.partial(self._move_out_unless_added_to, p)
        before = compat.node_of(p).register_prehook(hook)
        return [before, p.register_post_accumulate_grad_hook(self._move_out)]

    @contextlib.contextmanager
    def leaving_cached_blocks(self, ddp: Any) -> Iterator[None]:
        """Surrounds the first average, and then gives its gradients new blocks of memory.

        They lie in whichever blocks were cached, such as the huge ones of a frozen encoder. The
        optimizer would create its states beside them, and so pin those blocks for the whole run.
        """
        unseen = set(self._held)  # The script has no view of these gradients.
        yield
        if unseen and allocator.is_cache_worth_emptying(ddp.device):
            for p, slot in compat.bucket_slots(ddp):
                if id(p) in unseen:
                    self._move_in(p, slot)
            torch.cuda.empty_cache()
            self.empty()

    def empty(self) -> None:
        for p, _ in list(self._held.values()):
            self._move_out(p)

    def _move_out_unless_added_to(self, p: Tensor, grads: tuple[Tensor | None]) -> None:
        """Without a new gradient, older versions of PyTorch skip the hooks after accumulation."""
        if grads[0] is None:
            self._move_out(p)

    def _move_out(self, p: Tensor) -> None:
        if id(p) in self._held:
            _, grad = self._held[id(p)]
            with torch.inference_mode(False):
                grad.data = grad.detach().clone()
            del self._held[id(p)]
