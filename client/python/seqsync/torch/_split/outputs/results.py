"""Takes what a turn has produced out of its graph, and gives it to the owner's script.

That is the return value, and whatever the call has left in attributes, variables and arguments.
Small tensors become whole, since the owner's script runs alone. Large ones go only to the owner,
and only when it needs them (delivery.py). For logits, it gets the operands of the head, and
computes what it reads (`logits/`).
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, TypeGuard

from torch import Tensor

from seqsync._messages import format_size
from seqsync.errors import UnsupportedError, warn
from seqsync.torch._core.averaging.owners import full_shape
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._models.call import outputs
from seqsync.torch._sharded.call import agreed, source_line
from seqsync.torch._sharded.logits.formula import Formula
from seqsync.torch._sharded.logits.sizes import VOCABULARY
from seqsync.torch._sharded.tensor import Sharded, current, full_tensor, is_split, local_template
from seqsync.torch._sharded.unseen_writes import is_saved_result
from seqsync.torch._split.outputs import logits
from seqsync.torch._split.outputs.aliases import find_shared, places_of
from seqsync.torch._split.outputs.backward_writes import TurnTensors
from seqsync.torch._split.outputs.caches import is_cache
from seqsync.torch._split.outputs.delivery import Deliveries
from seqsync.torch._split.outputs.inner_outputs import (
    GradientTap,
    InnerOutputs,
    find_inner,
    find_leaves,
    tap_of,
)
from seqsync.torch._split.outputs.logits.tensor import LARGE_BYTES
from seqsync.torch._split.outputs.route import OutputRoute
from seqsync.torch._split.sending import contents, own_logits
from seqsync.torch._split.sending.packing import is_dense, pack
from seqsync.torch._split.sending.snapshot import Edits
from seqsync.torch._transport.group import Group


class Unpacked(NamedTuple):
    value: Any
    edits: Edits
    counterparts: list[Tensor]  # that the script has of the `watched` tensors
    saved: list[Tensor]  # the results that the graph of the plain run may have saved


class Results:
    """Holds the outputs and side effects of one forward pass.

    All ranks of the group must construct it together.

    Args:
        group: The ranks of the turn.
        value: What the model has returned.
        edits: What it has changed in containers.
        given: The pass's copies of the script's tensors.
        written: The positions of those that it has changed in place.
        replace_cache: Gives the stand-in for each KV cache, if the script has asked for none.
        owner: The only rank that needs them.
    """

    def __init__(
        self,
        group: Group,
        value: object,
        edits: Edits,
        given: Sequence[Tensor] = (),
        written: Sequence[int] = (),
        replace_cache: Callable[[int, object], object] | None = None,
        owner: int = 0,
    ) -> None:
        common = {path: edits[path] for path in _common_paths(group, edits)}
        self._other_edits = {path: x for path, x in edits.items() if path not in common}
        packed = pack(
            (value, common, [given[i] for i in written]),
            "an output of the model",
            keeps=lambda x: callable(x) or (replace_cache is not None and is_cache(x)),
        )
        positions = {id(x): i for i, x in enumerate(packed.tensors)}
        self._written = {i: positions[id(given[i])] for i in written}
        references = _with_stand_ins(packed.references, replace_cache)
        self._packed = packed._replace(tensors=[], references=references)
        # For each tensor, the formula of its head and the ids of its operands, if it has one.
        self._heads: list[tuple[Formula, list[int]] | None] = []
        self.tensors: list[Tensor] = []
        self.large = Deliveries(group, owner)  # for which `tensors` has this rank's shards
        names = _names_of(value, common)
        self.has_large_attributes = _has_large_beside(value, packed.tensors)
        with agreed():
            parts = _with_parts_of_logits(packed.tensors)
            sources = [operands[0] if operands else _source_of(x) for x, _, operands in parts]
            self._are_inner = find_inner(sources)
            self._leaves = find_leaves(sources)
            self.stores_used_leaf = _stores_used_leaf(value, packed.tensors, self._leaves)
            self._are_saved = list(map(_may_be_saved, sources, self._are_inner))
            tensors = [x if operands else logits.computed(x) for x, _, operands in parts]
            places = places_of(tensors)
            self._shared = find_shared(tensors, given, places)
            self.watched = TurnTensors(tensors, given, self._unsent(), places)
            main = _main_outputs(value, itertools.compress(packed.tensors, self._are_inner))
            self._add_all(parts, self._with_bases(main, packed.tensors), names)
            others = [(i, x) for i, x in enumerate(packed.tensors) if not self._heads[i]]
            self._retaining = [i for i, x in others if x.retains_grad]  # as the model has asked
            self.taps: dict[int, GradientTap] = {
                i: tap_of(group, x) for i, x in others if self._are_inner[i]
            }
        self._with_tap = set(self.taps)
        self._inner_ids = {id(packed.tensors[i]) for i in self.taps}
        self.inner = InnerOutputs()  # among those that `unpack` has returned

    def _with_bases(self, main: set[int], tensors: Sequence[Tensor]) -> set[int]:
        """Lets a base stand in for the `main` outputs that cover most of it, so they stay plain."""
        for memory in self._shared:
            covering = [tensors[i] for i in memory.steps if id(tensors[i]) in main]
            if memory.base is None or memory.is_in_place:
                continue
            if memory.is_mostly(sum(x.nbytes for x in covering)):
                main = main.difference(map(id, covering)) | {id(tensors[memory.base])}
        return main

    def _add_all(
        self,
        parts: Sequence[tuple[Tensor, Formula, Sequence[Tensor]]],
        main: set[int],
        names: dict[int, str],
    ) -> None:
        """Adds each tensor, or for logits the operands of their head."""
        sent: set[int] = set()  # the chunks of one head have the same weights
        for x, formula, operands in parts:
            self._heads.append((formula, list(map(id, operands))) if operands else None)
            if id(x) in main and not operands and _are_large_logits(x):
                _warn_of_whole_logits(x)
            new = {id(y): y for y in operands if id(y) not in sent}
            sent.update(new)
            for each in new.values() if operands else [logits.computed(x)]:
                self._add(each, names.get(id(x), "an output"), is_lazy=id(x) not in main)

    def _add(self, x: Tensor, name: str, is_lazy: bool) -> None:
        if _is_large(x):
            self.tensors.append(self.large.add(len(self.tensors), x, name, is_lazy))
        else:
            self.tensors.append(full_tensor(x))

    def differentiable(self) -> tuple[list[Tensor], list[OutputRoute | None]]:
        """Returns the tensors that need a gradient, and the route of each that is a shard."""
        used = [i for i, x in enumerate(self.tensors) if x.requires_grad]
        return [self.tensors[i] for i in used], list(map(self.large.routes.get, used))

    def leaves_inner_tensor(self, value: object) -> bool:
        """Returns whether an activation has left the call outside its return `value`."""
        return not self._inner_ids.issubset(map(id, tensors_of([value]).values()))

    def unpack(self, tensors: Sequence[Tensor], originals: Sequence[Tensor] = ()) -> Unpacked:
        """Returns the value and the edits with `tensors` in the place of its own.

        It repeats the writes on the `originals` of the given tensors.
        """
        remaining = iter(tensors)
        restored = []
        operands: dict[int, Tensor] = defaultdict(lambda: next(remaining))
        for head in self._heads:
            if head:
                formula, keys = head
                restored.append(logits.defer(formula, [operands[key] for key in keys]))
            else:
                restored.append(next(remaining))
        for position, is_used in self._leaves.items():
            if not (is_used or self._heads[position]):  # the call's node would make it no leaf
                restored[position] = restored[position].detach().requires_grad_()
        for given, position in self._written.items():
            originals[given].copy_(restored[position])
        restored += originals
        for memory in self._shared:
            memory.restore(restored, self.large.may_be_lazy)
        for position in self._retaining:
            restored[position].retain_grad()
        inner = itertools.compress(enumerate(restored), self._are_inner)
        self.inner = InnerOutputs({i: x for i, x in inner if x.requires_grad}, self._with_tap)
        value, edits, _ = self._packed.unpack(restored)
        saved = list(itertools.compress(restored, self._are_saved))
        return Unpacked(value, self._other_edits | edits, [*restored, *self._unsent()], saved)

    def _unsent(self) -> list[Tensor]:
        """Returns the plain tensors that the owner gets straight from its first pass."""
        return list(filter(is_dense, tensors_of([self._other_edits]).values()))


def _has_large_beside(value: object, tensors: Sequence[Tensor]) -> bool:
    returned = set(map(id, tensors_of([value]).values()))
    return any(_is_large(x) for x in tensors if id(x) not in returned)


def _stores_used_leaf(value: object, tensors: Sequence[Tensor], leaves: dict[int, bool]) -> bool:
    used = {id(tensors[i]) for i, is_used in leaves.items() if is_used}
    return bool(used) and not used.issubset(map(id, tensors_of([value]).values()))


def _with_stand_ins(
    references: list[object], replace: Callable[[int, object], object] | None
) -> list[object]:
    """Returns `references` with a stand-in for each KV cache."""
    numbers = itertools.count()
    return [replace(next(numbers), x) if replace and is_cache(x) else x for x in references]


def _with_parts_of_logits(tensors: list[Tensor]) -> list[tuple[Tensor, Formula, Sequence[Tensor]]]:
    """First computes the logits that have no formula, which ends the deferral of their views."""
    for x in tensors:
        if not _parts_of_logits(x)[1]:
            logits.computed(x)
    return [(x, *_parts_of_logits(x)) for x in tensors]


def _parts_of_logits(x: Tensor) -> tuple[Formula, Sequence[Tensor]]:
    """Returns the formula and the operands of deferred logits, and of any other tensor none."""
    if head := own_logits.head_of(x):
        return head.formula, (head.hidden, *head.weights)
    return logits.parts_of(x) or (Formula(), ())


def _source_of(x: Tensor) -> Tensor:
    """Returns the sharded tensor behind a small output that the split call has gathered."""
    return x.origin if type(x) is Sharded and x.origin is not None else x


def _may_be_saved(x: Tensor, is_inner: bool) -> bool:
    """Returns whether the backward pass of one process may read the result `x`."""
    values = local_template(x) if type(x) is Sharded and x.compute is None else x
    return (is_inner and x.ndim > 0) or is_saved_result(values)


def _main_outputs(value: object, inner: Iterable[Tensor]) -> set[int]:
    """Returns the ids of the outputs that the script gets as plain tensors, for any kernel.

    They are the first one of floats, and those that only the script's loss can give a gradient.
    """
    returned = [x for x in tensors_of([value]).values() if x.dtype.is_floating_point]
    trained = {id(x) for x in returned if x.requires_grad}
    return trained.difference(map(id, inner)).union(map(id, returned[:1]))


def _names_of(value: object, edits: Edits) -> dict[int, str]:
    """Returns where the script finds each tensor, by its id."""
    changed = {path or "model": edit for path, edit in edits.items()}
    return {id(x): name for name, x in tensors_of(changed | {"output": value}).items()}


def _is_large(x: Tensor) -> TypeGuard[Sharded]:
    if not is_split(x) or x.nbytes < outputs.LARGE_BYTES or x.dtype.is_complex:
        return False
    is_float8 = x.dtype.is_floating_point and x.dtype.itemsize == 1  # which has no indexing
    return not is_float8 and is_split(current(x))


def _are_large_logits(x: Tensor) -> TypeGuard[Sharded]:
    return is_split(x) and x.shape[-1] >= VOCABULARY and x.nbytes >= LARGE_BYTES


def _warn_of_whole_logits(x: Sharded) -> None:
    """Warns that the owner gets the logits `x` whole.

    It spares logits that are smaller than their head's weight, since those are never deferred.
    """
    footprint = getattr(x.call, "footprint", None)
    if x.requires_grad and not (footprint and footprint.is_partial):
        return  # The count of the activations finds them.
    weights = x.call.context.module.parameters()
    if any(full_shape(p).numel() > x.numel() for p in weights):
        return
    warn(
        f"the call at {source_line()} returns logits ({format_size(x.nbytes)}) that do not come "
        "straight from linear layers, so its owner gets them whole and saves none of their "
        "memory; a loss inside the model's call would be split too",
        key="whole logits",
    )


def _common_paths(group: Group, edits: Edits) -> list[str]:
    """Returns where all ranks have left tensors of the call. One may have a hook of its own."""
    found = []
    for path, edit in sorted(edits.items()):
        if shapes := _shapes_of_call(edit):
            found.append((path, shapes))
    if group.compare(edits=found):
        by_rank = group.objects(found)
        found = [each for each in found if all(each in theirs for theirs in by_rank)]
    return [path for path, _ in found]


def _shapes_of_call(edit: contents.Edit) -> list[tuple[int, ...]]:
    try:
        tensors = pack(contents.values_of(edit), "a value").tensors
    except UnsupportedError:  # the model has put an object of its own into an argument
        return []
    return [tuple(x.shape) for x in tensors if type(x) is Sharded or x.requires_grad]
