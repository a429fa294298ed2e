"""Decides which side effects of `torch.autograd.grad` reach the owner's script.

A derivative repeats the call, and differentiates it inside that forward pass. With
`create_graph=True` it is a second graph beside that of the call. Hooks and checkpoints then run in
both, where the plain run has one backward pass, and no handling of their state can make that exact.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from torch import Tensor

from seqsync.errors import warn
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._models.sending import contents
from seqsync.torch._models.sending.snapshot import Edits
from seqsync.torch._split.state.saved import SavedState
from seqsync.torch._transport.memory import finish_checksums, start_checksum


def without_graphs(edits: Edits) -> Edits:
    """Leaves out the tensors that a checkpoint has recomputed, since their graph is gone."""
    kept: Edits = {}
    for path, edit in edits.items():
        if isinstance(edit, dict):
            edit = {key: x for key, x in edit.items() if not _has_graph(x)}
        if edit and not _has_graph(contents.values_of(edit)):
            kept[path] = edit
    return kept


def _has_graph(value: object) -> bool:
    return any(x.requires_grad for x in tensors_of([value]).values())


@contextlib.contextmanager
def noting_writes(state: SavedState, is_on: bool) -> Iterator[list[str]]:
    """On exit, the result has the paths of the buffers that the block has changed."""
    buffers = {k: x for k, x in state.opaque().items() if is_on and isinstance(x, Tensor)}
    before = list(map(start_checksum, buffers.values()))
    written: list[str] = []
    yield written
    sums = finish_checksums(before + list(map(start_checksum, buffers.values())))
    rows = zip(buffers, sums[: len(buffers)], sums[len(buffers) :], strict=True)
    written += [path for path, old, new in rows if old != new]


def warn_of_second_graph(line: str) -> None:
    warn(
        f"the call at {line} is differentiated with create_graph=True, and has gradient hooks or "
        "checkpoints that change the model's state. They run in two graphs instead of one, which "
        "can change the weights; check the run with seqsync-compare",
        key="second graph",
    )
