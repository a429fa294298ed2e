"""Lets the results of a call share memory on its owner, as they do in the plain run.

    self.features = y.detach()
    return y, y[:, 0]           # the script's `y += 1` changes all three

Each result travels on its own, so the owner makes the views again. Their base is another result, a
tensor that the script has passed, or a new tensor that is filled from their copies. Until a write,
a view of a lazy base reads its copy and sends its gradient to that, so the base is not loaded.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._models.call import outputs
from seqsync.torch._sharded.operators import each_tensor
from seqsync.torch._sharded.semantics import geometry, views
from seqsync.torch._sharded.semantics.views import ViewStep
from seqsync.torch._sharded.tensor import Sharded, ViewFamily, full_tensor, is_split, repeat_view
from seqsync.torch._split.outputs import lazy
from seqsync.torch._split.outputs.lazy import LazyTensor
from seqsync.torch._split.sending.packing import is_dense

_COMPARED_MAX = 16  # more views of one base count as overlapping, which spares comparing all pairs

Steps = tuple[ViewStep, ...]
# The family of a result and the steps from its root. A split tensor without views is its own root.
Place = tuple[ViewFamily | Tensor, Steps]


class SharedMemory(NamedTuple):
    """Describes results that overlap. Positions count the results, and then the given tensors."""

    steps: dict[int, Steps]  # which make the result at each position from the base
    geometry: Tensor  # a meta tensor like the base
    base: int | None  # its position, unless the script does not get it
    is_in_place: bool = False  # the results have not travelled, so they still share their memory

    def restore(self, tensors: list[Tensor], may_be_lazy: bool) -> None:
        """Replaces the copies among `tensors` by views."""
        copies = [tensors[i] for i in self.steps]
        base = self._new_base(copies, may_be_lazy) if self.base is None else tensors[self.base]
        if self.is_in_place and not _has_strides(base, self.geometry):
            return  # the model has had a dense copy, of which `contiguous()` was a view too
        made = views.repeat_all(list(self.steps.values()), base)
        for position, copy, view in zip(self.steps, copies, made, strict=True):
            is_redundant = self.base is not None and isinstance(copy, LazyTensor)
            if isinstance(view, LazyTensor) and not is_redundant:
                view.copy = copy.detach()
            tensors[position] = _with_history_of(copy, view)

    def _new_base(self, copies: Sequence[Tensor], may_be_lazy: bool) -> Tensor:
        """Returns a base that has values only where the results are."""
        parts = [x.detach() for x in copies]
        device = parts[0].device

        def assemble(device: torch.device) -> Tensor:
            base = torch.empty_like(self.geometry, device=device)
            for steps, part in zip(self.steps.values(), parts, strict=True):
                fill(repeat_view(steps, base), part)
            return base

        is_large = self.geometry.nbytes >= outputs.LARGE_BYTES
        plain_bytes = sum(x.nbytes for x in parts if type(x) is Tensor)
        if self.is_in_place:
            values = parts[0].as_strided(self.geometry.shape, self.geometry.stride(), 0)
        elif may_be_lazy and is_large and not self.is_mostly(plain_bytes):
            lazy.watch_direct_reads()
            values = LazyTensor.of(lazy.Computed(assemble), self.geometry, device)
        else:
            values = assemble(device)
        base: Tensor = compat.raw_apply(_Base)(self, [values], *copies)
        return base

    def is_mostly(self, nbytes: int) -> bool:
        """Returns whether results of this size cost about as much memory as the base."""
        return 2 * nbytes >= self.geometry.nbytes


def fill(x: Tensor, values: Tensor) -> None:
    """Copies `values` into `x` without autograd, even if `x` is expanded."""
    distinct = tuple(slice(None if stride else 1) for stride in x.stride())
    x.detach()[distinct].copy_(values.detach()[distinct])


def _has_strides(x: Tensor, other: Tensor) -> bool:
    return geometry.same_order(x.shape, x.stride(), other.stride())


class _Base(torch.autograd.Function):
    """Stands for a base that the script does not get. It has a gradient only after a write."""

    @staticmethod
    def forward(ctx: Any, memory: SharedMemory, values: list[Tensor], *copies: Tensor) -> Tensor:
        ctx.memory = memory
        return values[0].detach()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        """Divides the gradient of each element evenly among the copies that have it."""
        memory: SharedMemory = ctx.memory
        shape, strides, size = memory.geometry.shape, memory.geometry.stride(), grads[0].numel()
        numbers = torch.arange(size, device=grads[0].device).as_strided(shape, strides)
        paths = dict(enumerate(memory.steps.values(), start=2))
        found = {i: repeat_view(x, numbers) for i, x in paths.items() if ctx.needs_input_grad[i]}
        counts = torch.cat([x.flatten() for x in found.values()]).bincount(minlength=size)
        flat = grads[0].new_empty(size)
        flat.as_strided(shape, strides).copy_(grads[0])
        return (
            None,
            None,
            *(flat[found[i]] / counts[found[i]] if i in found else None for i in paths),
        )


class _Rerouted(torch.autograd.Function):
    """Sends the gradient of a view to its copy. The list hides the view's own history."""

    @staticmethod
    def forward(ctx: Any, copy: Tensor, view: list[Tensor]) -> Tensor:
        ctx.set_materialize_grads(False)
        return view[0]

    @staticmethod
    def backward(ctx: Any, *grads: Tensor | None) -> tuple[Tensor | None, None]:
        return grads[0], None


def _with_history_of(copy: Tensor, view: Tensor) -> Tensor:
    """Returns `view`. After a write to its memory, autograd derives its history from the base."""
    if not copy.requires_grad:
        return view
    result: Tensor = compat.raw_apply(_Rerouted)(copy, [view])
    if compat.base_of(result) is not result:
        compat.allow_writes_to_view(result)
    return result


def places_of(results: Sequence[Tensor]) -> dict[int, Place]:
    """Returns by position where the results lie that are split, or come from a split tensor."""
    places: dict[int, Place] = {}
    for i, x in enumerate(results):
        if place := outputs.view_behind(x) or (is_split(x) and (x, ())):
            places[i] = place
    sources = {id(views.gathered(x)): places[i] for i, x in enumerate(results) if is_split(x)}
    for i, x in enumerate(results):
        if i not in places and (source := sources.get(id(full_tensor(x)))):
            places[i] = source
    steps = {id(step): _without_shards(step) for _, path in places.values() for step in path}
    return {i: (root, tuple(steps[id(x)] for x in path)) for i, (root, path) in places.items()}


def _without_shards(step: ViewStep) -> ViewStep:
    """Lets the owner repeat a step alone. It needs only the shape of the operand of `view_as`."""

    def shape_of(x: Tensor) -> Tensor:
        return geometry.stand_in(x, "meta") if type(x) is Sharded else x

    return step._replace(arguments=each_tensor(step.arguments, shape_of))


def find_shared(
    results: Sequence[Tensor], given: Sequence[Tensor], places: Mapping[int, Place]
) -> list[SharedMemory]:
    """Returns the memory that `results` share with each other, or with the `given` tensors."""
    families: dict[int, dict[int, Steps]] = defaultdict(dict)
    for i, (root, steps) in places.items():
        families[id(root)][i] = steps
    storages: dict[Hashable, dict[int, Tensor]] = defaultdict(dict)
    for i, x in enumerate((*results, *given)):
        if i not in places and (storage := _storage_of(full_tensor(x))) is not None:
            storages[storage, x.dtype][i] = full_tensor(x)
    found: list[SharedMemory] = []
    for paths in families.values():
        root, _ = places[min(paths)]
        if len(paths) > 1:
            like = views.geometry_of(root) if isinstance(root, ViewFamily) else root
            found += _shared_in_family(geometry.stand_in(like, "meta"), paths)
    for tensors in storages.values():
        if len(tensors) > 1:
            found += _shared_in_storage(tensors, len(results))
    return found


def share_memory(x: Tensor, y: Tensor) -> bool:
    """Returns whether a write to one of two lazy tensors may change the other."""
    return _storage_of(x) == _storage_of(y) and _may_overlap(x, y)


def _storage_of(x: Tensor) -> Hashable | None:
    """Returns what is equal for `x` and its views, if `as_strided` can make `x` again."""
    if isinstance(x, LazyTensor):
        values = x.memory.values
        return values.untyped_storage() if isinstance(values, Tensor) else id(x.memory)
    is_usual = is_dense(x) and x.numel() and not (x.is_conj() or x.is_neg())
    return x.untyped_storage() if is_usual else None


def _shared_in_family(root: Tensor, paths: dict[int, Steps]) -> Iterator[SharedMemory]:
    """The base of each group is the last view from which the model has made all its members."""
    made = {}
    for i, steps in paths.items():
        with contextlib.suppress(RuntimeError):  # an operator of the user's may need values
            made[i] = repeat_view(steps, root)
    for group in _overlapping(made):
        levels = zip(*(paths[i] for i in group), strict=False)
        common = [x[0] for x in itertools.takewhile(lambda x: len(set(map(id, x))) == 1, levels)]
        rest = {i: paths[i][len(common) :] for i in group}
        base = next((i for i in group if not rest[i]), None)
        others = {i: steps for i, steps in rest.items() if i != base}
        yield SharedMemory(others, torch.empty_like(repeat_view(common, root)), base)


def _shared_in_storage(tensors: dict[int, Tensor], results: int) -> Iterator[SharedMemory]:
    """Handles whole tensors. The positions from `results` on are those of given tensors."""
    for group in _overlapping(tensors):
        first = tensors[max(group, key=lambda i: (i >= results, tensors[i].requires_grad))]
        root = compat.base_of(first)
        base = next((i for i in reversed(group) if tensors[i] is root), None)
        if root.is_leaf and root.requires_grad and group[-1] < results:  # a weight stays one
            continue
        if base is None:
            size = first.untyped_storage().nbytes() // first.itemsize
            root = torch.empty(size, dtype=first.dtype, device="meta")
        steps = {
            i: _steps_to(x, root, is_detached=compat.base_of(x) is not compat.base_of(first))
            for i in group
            if i != base and i < results and not _is_passed_on(x := tensors[i], root)
        }
        if steps:
            yield SharedMemory(steps, geometry.stand_in(root, "meta"), base, is_in_place=True)


def _is_passed_on(x: Tensor, root: Tensor) -> bool:
    return x is root and isinstance(x, LazyTensor)  # see `BorrowedTensors`


def _steps_to(x: Tensor, base: Tensor, is_detached: bool) -> Steps:
    """Returns steps that make `x` from a tensor like `base`, wherever that lies in its storage."""
    shape, strides, offset = x.shape, x.stride(), x.storage_offset() - base.storage_offset()

    def make(source: Tensor) -> Tensor:
        source = source.detach() if is_detached else source
        return source.as_strided(shape, strides, source.storage_offset() + offset)

    return (ViewStep(make, ((views.SOURCE,), {}), None, torch.is_grad_enabled()),)


def _overlapping(tensors: Mapping[int, Tensor]) -> list[list[int]]:
    """Returns the groups of positions within which a write to one tensor may change another."""
    if len(tensors) > _COMPARED_MAX:
        return [list(tensors)]
    groups: list[list[int]] = []
    for i, x in tensors.items():
        met = [group for group in groups if any(_may_overlap(x, tensors[j]) for j in group)]
        groups = [group for group in groups if group not in met]
        groups.append(sorted([i, *itertools.chain(*met)]))
    return [group for group in groups if len(group) > 1]


def _may_overlap(x: Tensor, y: Tensor) -> bool:
    """Two views of one storage are apart if their addresses are, modulo some number."""
    if not (x.numel() and y.numel()):
        return False
    for modulus in {*x.stride(), *y.stride(), 1 << 62} - {0} if x.dtype == y.dtype else ():
        (_, first_end), (start, end) = sorted(_addresses(each, modulus) for each in (x, y))
        if first_end < start and end < modulus:
            return False
    return True


def _addresses(x: Tensor, modulus: int) -> tuple[int, int]:
    """Returns the first and the last one. They bound the others unless they reach `modulus`."""
    start = int(x.storage_offset()) % modulus
    axes = zip(x.shape, x.stride(), strict=True)
    return start, start + sum((size - 1) * (stride % modulus) for size, stride in axes)
