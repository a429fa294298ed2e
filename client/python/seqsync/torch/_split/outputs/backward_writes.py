"""Repeats on the script's tensors what a backward pass writes to the turn's copies of them.

    self.saliency = torch.zeros_like(h)                     # the owner's script gets a copy
    h.register_hook(lambda grad: self.saliency.add_(grad))  # which this write must reach

That concerns the results of the call, its arguments, and the results of earlier calls that it has
borrowed. Neither side is kept alive until then.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence

from torch import Tensor
from torch.utils.weak import TensorWeakRef, WeakIdKeyDictionary

from seqsync._patching import patched
from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._models.call.outputs import LARGE_BYTES
from seqsync.torch._sharded.semantics import views
from seqsync.torch._sharded.tensor import Sharded, full_tensor, repeat_view
from seqsync.torch._split.outputs.aliases import Place, Steps, fill
from seqsync.torch._split.outputs.lazy import LazyTensor
from seqsync.torch._split.sending.packing import is_dense
from seqsync.torch._transport.memory import StartedChecksum, finish_checksums, start_checksum

# By position, a tensor with the new values, and the steps that lead from it to the written view.
Writes = dict[int, tuple[Tensor, Steps]]


class TurnTensors:
    """Watches the `results` of a forward pass, its `given` tensors, and its `unsent` results."""

    def __init__(
        self,
        results: Sequence[Tensor],
        given: Sequence[Tensor],
        unsent: Sequence[Tensor],
        places: Mapping[int, Place],
    ) -> None:
        self._given = range(len(results), len(results) + len(given))
        self._whole: dict[int, TensorWeakRef] = {}
        self._read: dict[int, Tensor] = {}  # around the latest backward pass
        self._checksums: list[StartedChecksum] = []  # of those before it, and then after it
        self._views = WeakIdKeyDictionary()  # the steps by position, for each root or family
        for i, x in enumerate((*results, *given, *unsent)):
            root, steps = places.get(i) or (full_tensor(x), ())
            self._views.setdefault(root, {})[i] = steps
            if i not in places:
                self._whole[i] = TensorWeakRef(full_tensor(x))

    @contextlib.contextmanager
    def watching(self, reads_values: bool) -> Iterator[Writes]:
        """Surrounds a backward pass. On exit, the result has what that may have written.

        With `reads_values`, it also takes checksums of small tensors, for `hidden_writes`.
        """
        writes: Writes = {}

        def note(x: Sharded) -> None:
            root = views.root_of(x)
            for key in (x.family, root, views.gathered(root)):
                for i, steps in self._views.get(key, {}).items() if key is not None else ():
                    writes[i] = root, steps

        before = [(i, x, _stamp(x)) for i, x in _alive(self._whole)]
        read = {i: x for i, x, _ in before if reads_values and _is_small(x)}
        checksums = [start_checksum(x.detach()) for x in read.values()]
        with patched(views, "note_write", note):
            yield writes
        for i, x, stamp in before:
            if _stamp(x) != stamp:
                writes.setdefault(i, (x, ()))
        self._read = read
        self._checksums = checksums + [start_checksum(x.detach()) for x in read.values()]

    def hidden_writes(self) -> Writes:
        """Returns what that pass has changed, even through `.data`. It waits for the GPU."""
        read, self._read = self._read, {}
        sums = finish_checksums(self._checksums)
        rows = zip(read.items(), sums[: len(read)], sums[len(read) :], strict=True)
        return {i: (x, ()) for (i, x), before, after in rows if before != after}

    @contextlib.contextmanager
    def preserved(self) -> Iterator[None]:
        """Surrounds a backward pass that the plain run lacks. The script has the whole results."""
        results = [x for i, x in _alive(self._whole) if i not in self._given and is_dense(x)]
        results = [x for x in results if not x.is_inference()]
        saved = [(x, x.detach().clone()) for x in results]
        with contextlib.ExitStack() as stack:
            for x in results:
                stack.enter_context(compat.keeping_write_count(x))
            yield
            for x, values in saved:
                fill(x, values)


def _alive(references: Mapping[int, TensorWeakRef]) -> list[tuple[int, Tensor]]:
    return [(i, x) for i, reference in references.items() if (x := reference()) is not None]


def _stamp(x: Tensor) -> tuple[int, ...]:
    if isinstance(x, LazyTensor):
        return compat.write_count(x), id(x.memory), x.memory.direct_uses
    return (compat.write_count(x),)


def _is_small(x: Tensor) -> bool:
    return not isinstance(x, LazyTensor) and is_dense(x) and x.nbytes < LARGE_BYTES


class ScriptTensors:
    """Has the `tensors` of the owner's script that correspond to those of `TurnTensors`."""

    def __init__(self, tensors: Sequence[Tensor] = ()) -> None:
        self._tensors = dict(enumerate(map(TensorWeakRef, tensors)))
        self._write_counts = list(map(compat.write_count, tensors))

    def repeat(self, writes: Writes, call_line: str) -> None:
        """Gives them the new values. Those lack any change since the call, which is an error."""
        pending = []
        for i, x in _alive(self._tensors) if writes else ():
            if i not in writes or compat.is_alias(x, writes[i][0]):
                continue
            if compat.write_count(x) != self._write_counts[i]:
                raise UnsupportedError(
                    f"the backward pass of the call at {call_line} writes in place to a tensor of "
                    f"shape {tuple(x.shape)} that has also changed since that call; assign a new "
                    "tensor instead, or change it before the call or after backward()"
                )
            root, steps = writes[i]
            pending.append((x, repeat_view(steps, root.detach())))
        for x, values in pending:
            if (x.shape, x.dtype) != (values.shape, values.dtype):
                x.data = values
            elif not x.equal(values):  # a mere read must not count as a change for another call
                fill(x, values)
