"""Follows what the model's hooks change, in a step that has several backward passes.

A backward pass begins with the state that its forward pass has left. If a hook keeps a count or a
sum, the pass also gets its present value, which another backward pass may have changed.

    h.register_hook(self.grads.append)
    (slope,) = torch.autograd.grad(loss, x, create_graph=True)
    (loss + slope.norm()).backward()

A derivative is a further call with its own graph. So the last line runs the hook twice, each
time with a part of the gradient. `check_partial_records` reports that.
"""

from __future__ import annotations

from torch import Tensor

from seqsync.errors import UnsupportedError, warn
from seqsync.torch._models.outputs import LARGE_BYTES
from seqsync.torch._models.sending.contents import Items, Key
from seqsync.torch._models.sending.packing import is_dense
from seqsync.torch._models.sending.snapshot import Edits
from seqsync.torch._models.sending.values import is_scalar
from seqsync.torch._split.state.reach import Place, mutables_in, shown
from seqsync.torch._split.state.saved import SavedState

_PLACES_MAX = 4096  # a hook may use a new key in each step


class HookPlaces:
    """Remembers the attributes, variables and keys that a model's backward passes assign.

    A pass gets all of their present values or none. Otherwise, the new key of a cache could stand
    beside its old table.
    """

    def __init__(self) -> None:
        self._places: set[Place] = set()
        self._can_send_all = True

    def add(self, edits: Edits, changed_in_forward: set[Place]) -> None:
        """Notes the `edits` of a backward pass."""
        if len(self._places) > _PLACES_MAX:
            self._places.clear()
        for (path, key), x in _by_place(edits).items():
            can_send = isinstance(key, str | int) and _is_small(x)
            self._can_send_all &= can_send and (path, key) not in changed_in_forward
            self._places.add((path, key))
        if not self._can_send_all:
            self._places.clear()

    def changes_since(self, state: SavedState) -> Edits:
        """Returns the numbers and small tensors that they have got since `state` was saved."""
        found: Edits = {}
        for path in {path for path, _ in self._places}:
            changes = state.assigned_since_call(path).items()
            if edit := {k: x for k, x in changes if (path, k) in self._places and _is_small(x)}:
                found[path] = edit
        return found


def _is_small(x: object) -> bool:
    if isinstance(x, Tensor):
        return is_dense(x) and not x.requires_grad and x.nbytes < LARGE_BYTES
    return x is not Key.ABSENT and is_scalar(x)


def _by_place(edits: Edits) -> dict[Place, object]:
    """Returns each change by its path and key. The key for a list is None."""
    return {
        (path, key): x
        for path, edit in edits.items()
        for key, x in ([(None, edit)] if isinstance(edit, Items) else edit.items())
    }


def changed_places(edits: Edits, given: Edits) -> set[Place]:
    """Returns the places of the `edits`, except those that still have their `given` value."""
    before = _by_place(given)
    return {k for k, x in _by_place(edits).items() if k not in before or before[k] is not x}


def _places_with_graph(edits: Edits) -> set[Place]:
    """Returns the places that have got a tensor which needs a gradient, also inside a container."""
    return {
        place
        for place, value in _by_place(edits).items()
        if any(isinstance(x, Tensor) and x.requires_grad for _, x in mutables_in("", value))
    }


class ForwardEdits:
    """Tells the changes of hooks from those of a checkpoint, which repeats the forward `edits`."""

    def __init__(self, edits: Edits) -> None:
        self._with_graph = _places_with_graph(edits)
        self._filled = {path for path, x in edits.items() if isinstance(x, Items) and x.items}

    def without_repeats(self, edits: Edits, create_graph: bool) -> Edits:
        """Returns what the script gets of the `edits` of a derivative.

        It keeps the auxiliary losses of the forward pass, whose gradients need no further turns.
        With `create_graph`, a checkpoint appends its items in the derivative's own backward pass.
        """
        replaced = _places_with_graph(edits) & self._with_graph
        kept: Edits = {}
        for path, edit in edits.items():
            if not isinstance(edit, Items):
                kept[path] = {key: x for key, x in edit.items() if (path, key) not in replaced}
            elif create_graph and path in self._filled:
                continue
            elif edit.are_appended or (path, None) not in replaced:
                kept[path] = edit
        return kept


def check_partial_records(places: set[Place], call_line: str) -> None:
    """Reports the `places` that hooks have changed both in a call and in its derivative.

    A list then has too many records, which is an error. An attribute gets only a warning, since
    many models store a gradient that their training never reads.
    """
    lists = [path for path, key in places if key is None]
    names = lists or [f"{path}.{key}" for path, key in places]
    if not names:
        return
    text = (
        f"backward() goes through both the call at {call_line} and its torch.autograd.grad, so "
        f"the hook that changes {shown(min(names))} runs twice, each time with a part of the "
        "gradient; do not register that hook in such a call"
    )
    if lists:
        raise UnsupportedError(text)
    warn(text, key="partial gradients in a hook")
