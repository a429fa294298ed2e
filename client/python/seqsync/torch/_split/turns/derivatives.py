"""Decides which side effects of `torch.autograd.grad` reach the owner's script.

A derivative repeats the call, and differentiates it inside that forward pass. With
`create_graph=True` it is a second graph beside that of the call. Hooks and checkpoints then run in
both, where the plain run has one backward pass, and no handling of their state can make that exact.
So they are refused if they change a gradient or the state.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._split.sending import contents
from seqsync.torch._split.sending.snapshot import Edits
from seqsync.torch._split.state.paths import shown
from seqsync.torch._split.state.saved import SavedState
from seqsync.torch._split.state.turn_state import TurnState
from seqsync.torch._transport.memory import finish_checksums, start_checksum


def without_graphs(edits: Edits, state: TurnState, line: str) -> Edits:
    """Leaves out the tensors that a checkpoint has assigned again, since their graph is gone.

    The script keeps those of the call. It raises for any other tensor that needs a gradient.
    """
    kept: Edits = {}
    for path, edit in edits.items():
        if isinstance(edit, dict):
            earlier = state.contents_at_end(path)
            edit = {k: x for k, x in edit.items() if not _are_both_in_graphs(x, earlier.get(k))}
        if _has_graph(contents.values_of(edit)):
            raise UnsupportedError(
                f"during torch.autograd.grad of the call at {line}, a hook or a checkpoint stores "
                f"a tensor that needs a gradient in {shown(path) or 'the model'}; store it detached"
            )
        if edit:
            kept[path] = edit
    return kept


def _are_both_in_graphs(new: object, old: object) -> bool:
    return _has_graph(new) and _has_graph(old)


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


def second_graph_error(line: str) -> UnsupportedError:
    return UnsupportedError(
        f"the call at {line} is differentiated with create_graph=True, and has a hook or a "
        "checkpoint that changes a gradient or the model's state. It would run in two graphs "
        "instead of one; clip the weights' gradients instead, move layers that update buffers out "
        "of checkpoints, or make this call inside `with seqsync.torch.unsplit(model)`"
    )
