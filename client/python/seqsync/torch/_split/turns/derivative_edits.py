"""Decides what the script gets of the changes that hooks make during `torch.autograd.grad`.

    h.register_hook(self.grads.append)
    (slope,) = torch.autograd.grad(loss, x, create_graph=True)
    (loss + slope.norm()).backward()

A derivative is a further call with its own graph. So the last line would run the hook twice, each
time with a part of the gradient. That is refused.
"""

from __future__ import annotations

from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._models.sending.contents import Items
from seqsync.torch._models.sending.snapshot import Edits
from seqsync.torch._split.state.reach import Place, shown


def changed_places(edits: Edits) -> set[Place]:
    """Returns the path and the key of each change. The key for a list is None."""
    return {
        (path, key)
        for path, edit in edits.items()
        for key in ([None] if isinstance(edit, Items) else edit)
    }


def places_with_graph(edits: Edits) -> set[Place]:
    """Returns the attributes and keys that have got a tensor which needs a gradient."""
    tables = {path: edit for path, edit in edits.items() if not isinstance(edit, Items)}
    return {
        (path, key)
        for path, table in tables.items()
        for key, x in table.items()
        if isinstance(x, Tensor) and x.requires_grad
    }


def without_recomputed(edits: Edits, of_forward: set[Place]) -> Edits:
    """Leaves out the tensors that a checkpoint has assigned again, such as an auxiliary loss.

    The script keeps those of the forward pass, whose gradients need no further turns.
    """
    repeated = places_with_graph(edits) & of_forward
    kept: Edits = {}
    for path, edit in edits.items():
        if not isinstance(edit, Items):
            edit = {key: x for key, x in edit.items() if (path, key) not in repeated}
        kept[path] = edit
    return kept


def refuse_partial_records(places: set[Place], call_line: str) -> None:
    """Raises if hooks have changed any of the same `places` in a call and in its derivative."""
    if not places:
        return
    name = min(shown(path if key is None else f"{path}.{key}") for path, key in places)
    raise UnsupportedError(
        f"backward() goes through both the call at {call_line} and its torch.autograd.grad, so "
        f"the hook that changes {name} would run twice, each time with a part of the gradient; "
        "do not register that hook in such a call"
    )
