"""Gives each rank the gradients of its own batches, if its script uses them before their average.

    with model.no_sync():
        model(batch).backward()
    clip_grad_norm_(model.parameters(), 1.0)    # of this rank's batch, in the plain run

Turns leave each rank with a part of all gradients of its group. Their average is right, but no
other use of them is. Summing each turn's gradients on its owner costs a reduction and a second set
of gradients. So that is done until the first average, and after it only if the script needs it.

A script that begins to use them later gets an error, before its optimizer's next step.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence

import torch
from torch import Tensor, nn

from seqsync._packages import with_script_line
from seqsync.errors import UnsupportedError
from seqsync.torch._sharded.call import source_line
from seqsync.torch._split.backward import parking
from seqsync.torch._split.state.weight_access import GradientUse
from seqsync.torch._transport.group import Group

_BUCKET_ELEMENTS = 1 << 23


class LocalGradients:
    """Follows a model's gradients from a backward pass that does not average them to one that does.

    Args:
        find_weights: Returns those of the model.
        report: Logs a text once.
    """

    def __init__(
        self, find_weights: Callable[[], list[Tensor]], report: Callable[[str], None]
    ) -> None:
        self._find_weights = find_weights
        self._report = report
        self.are_mixed = False  # this rank has parts of the gradients of other ranks' batches
        self._use: GradientUse | None = None  # since they have been accumulated
        self._is_first_time = True
        self._are_used = False

    @property
    def must_be_own(self) -> bool:
        """Says whether the gradients of each turn must be summed on its owner."""
        return self._is_first_time or self._are_used

    def after_backward(self, are_mixed: bool) -> None:
        """Begins to watch the gradients, which a backward pass has left without an average."""
        self.are_mixed |= are_mixed
        self._use = GradientUse(self._find_weights(), self.are_mixed)

    def end(self) -> None:
        """Stops watching the gradients, since they have been averaged, cleared or applied."""
        self._is_first_time &= self._use is None
        self.are_mixed = False
        self._use = None

    def check(self) -> None:
        """Raises if the script has used mixed gradients, other than to clear them."""
        use = self._use
        if use is None or use.line is None:
            return
        grads = (p.grad for p in self._find_weights())
        are_cleared = not any(grad is not None and grad.any() for grad in grads)
        if not (are_cleared and use.may_clear):
            self._note_use(use.line)
        if are_cleared:
            self.end()

    def before_step(self, stepped: Iterable[int]) -> None:
        """Counts an optimizer's step as a use of the gradients.

        `stepped` has the ids of that optimizer's weights.
        """
        use = self._use
        if not (use and use.ids.intersection(stepped)):
            return
        self.check()
        if self._use:
            self._note_use(with_script_line(source_line()))
            self.end()

    def _note_use(self, line: str) -> None:
        if self.are_mixed:
            raise UnsupportedError(
                f"{line} uses gradients that have not been averaged, and so are mixed with those "
                "of other ranks' batches; use them after their average, or from the first step on. "
                "DDP averages nothing if the script calls model.module in the place of model"
            )
        self.report_cost(line)

    def report_cost(self, user: str) -> None:
        """Has each owner get its own gradients from now on, and says once that `user` needs it."""
        if not self._are_used:
            self._report(
                f"sums the gradients of each turn on its owner, since {user} uses them before they "
                "are averaged; that costs a reduction in each turn, and a second set of gradients"
            )
        self._are_used = True


@contextlib.contextmanager
def summed_on_owner(
    group: Group, owner: int, find_weights: Callable[[], list[Tensor]]
) -> Iterator[None]:
    """Surrounds the backward pass of a turn, whose gradients only its `owner` keeps. Collective."""
    with parking.ParkedGradients(find_weights()):
        yield
        # The pass may have shown further weights, and also an activation with `requires_grad_()`.
        _sum_on_owner(group, owner, [p for p in find_weights() if isinstance(p, nn.Parameter)])


def _sum_on_owner(group: Group, owner: int, weights: Sequence[Tensor]) -> None:
    own = [None if x is None else x.is_sparse for x in map(parking.gradient_of, weights)]
    are_sparse = [set(flags) - {None} for flags in zip(*group.objects(own), strict=True)]
    pairs = list(zip(weights, are_sparse, strict=True))
    for bucket in _buckets([p for p, flags in pairs if False in flags]):
        grads = list(map(_gradient_on_device, bucket))
        _sum_in_place(group, owner, grads)
        for p, grad in zip(bucket, grads, strict=True):
            parking.set_gradient(p, grad if group.rank == owner else None)
    for p in (p for p, flags in pairs if flags == {True}):
        total = _sum_of_sparse(group, parking.gradient_of(p))
        parking.set_gradient(p, total.to(p.device) if group.rank == owner else None)


def _sum_of_sparse(group: Group, grad: Tensor | None) -> Tensor:
    parts = group.objects(None if grad is None else grad.cpu())
    total: Tensor = functools.reduce(torch.add, [x for x in parts if x is not None])
    return total


def _gradient_on_device(p: Tensor) -> Tensor:
    grad = parking.gradient_of(p)
    return torch.zeros_like(p) if grad is None else grad.to(p.device).to_dense()


def _sum_in_place(group: Group, owner: int, grads: Sequence[Tensor]) -> None:
    """Sums a large gradient in blocks of rows, since a sum makes several copies in float32."""
    blocks = [
        block
        for grad in map(torch.atleast_1d, grads)
        for block in grad.chunk(1 + grad.numel() // _BUCKET_ELEMENTS)
    ]
    for bucket in _buckets(blocks):
        total = group.sum_on(owner, torch.cat([x.flatten() for x in bucket]))
        if total is not None:
            for x, part in zip(bucket, total.split([x.numel() for x in bucket]), strict=True):
                x.copy_(part.view(x.shape))


def _buckets(weights: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    bucket: list[Tensor] = []
    elements = 0
    for p in weights:
        is_like = not bucket or (p.dtype, p.device) == (bucket[0].dtype, bucket[0].device)
        if not is_like or elements > _BUCKET_ELEMENTS:
            yield bucket
            bucket = []
            elements = 0
        bucket.append(p)
        elements += p.numel()
    if bucket:
        yield bucket
