"""Gives each rank the gradients of its own batches, if its script uses them before their average.

    with model.no_sync():
        model(batch).backward()
    clip_grad_norm_(model.parameters(), 1.0)    # of this rank's batch, in the plain run

Turns leave each rank with a part of all gradients of its group. Their average is right, but no
other use of them is. Summing each turn's gradients on its owner costs a reduction and a second set
of gradients. So that is done until the first average, and after it only if the script needs it.

A script that begins to *read* them later gets a warning, and its own gradients from the next step
on. One that begins to *change* them later gets an error, since its weights would differ.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError, warn
from seqsync.torch._sharded.call import source_line
from seqsync.torch._split.state.weight_access import GradientUse
from seqsync.torch._transport.group import Group

_KEPT_BYTES = 1 << 28  # larger gradients wait in host memory during a turn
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
        """Raises if the script has changed mixed gradients, other than to clear them."""
        use = self._use
        if use is None or use.line is None:
            return
        grads = (p.grad for p in self._find_weights())
        if not any(grad is not None and grad.any() for grad in grads):
            self.end()
        elif use.has_only_read():
            warn_of_mixed_reading(use.line)
            self.report_cost(use.line)
            self._use = GradientUse(self._find_weights(), self.are_mixed)
        else:
            self._note_use(use.line)

    def before_step(self, stepped: Iterable[int]) -> None:
        """Counts an optimizer's step as a use of the gradients.

        `stepped` has the ids of that optimizer's weights.
        """
        use = self._use
        if not (use and use.ids.intersection(stepped)):
            return
        self.check()
        if self._use:
            self._note_use(source_line())
            self.end()

    def _note_use(self, line: str) -> None:
        if self.are_mixed:
            raise UnsupportedError(
                f"{line} uses gradients that have not been averaged, and so are mixed with those "
                "of other ranks' batches; use them after their average, or from the first step on"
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


def warn_of_mixed_reading(line: str) -> None:
    """Warns once that `line` has not seen the gradients of this rank's own batches."""
    warn(
        f"{line} has read gradients before their average. In this one step, they were this rank's "
        "part of the gradients of all its group's batches; later readings are of its own batches",
        key=("mixed reading", line),
    )


@contextlib.contextmanager
def summed_on_owner(
    group: Group, is_owner: bool, find_weights: Callable[[], list[Tensor]]
) -> Iterator[None]:
    """Surrounds the backward pass of a turn, whose gradients only its owner keeps. Collective."""
    earlier = _take_gradients(find_weights())
    yield
    # The pass may have shown further weights, and also an activation with `requires_grad_()`.
    weights = [p for p in find_weights() if isinstance(p, nn.Parameter)]
    by_rank = group.objects([_has_dense_gradient(p) for p in weights])
    reached = [p for p, *flags in zip(weights, *by_rank, strict=True) if any(flags)]
    for bucket in _buckets(reached):
        grads = [torch.zeros_like(p) if p.grad is None else p.grad for p in bucket]
        total = group.mean(torch.cat([grad.flatten() for grad in grads])) * group.size
        sums = total.split([grad.numel() for grad in grads])
        for p, grad, part in zip(bucket, grads, sums, strict=True):
            p.grad = grad.copy_(part.view(grad.shape)) if is_owner else None
    while earlier:
        p, grad = earlier.pop()
        p.grad = grad.to(p.device) if p.grad is None else p.grad.add_(grad.to(p.device))


def _has_dense_gradient(p: Tensor) -> bool:
    return p.grad is not None and p.grad.layout == torch.strided


def _take_gradients(weights: Sequence[Tensor]) -> list[tuple[Tensor, Tensor]]:
    weights = list(filter(_has_dense_gradient, weights))
    are_large = sum(p.nbytes for p in weights) > _KEPT_BYTES
    taken = []
    for p in weights:
        assert p.grad is not None
        taken.append((p, p.grad.cpu() if are_large else p.grad))
        p.grad = None
    return taken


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
