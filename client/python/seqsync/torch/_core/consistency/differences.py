"""Finds the weights that differ between ranks, without sending them.

Usually the ranks agree bit for bit, and one number from each shows that:

    digests(weights, in_full=...)       # of a sample of each weight, and of the sum of its words
    differences(group, weights)         # also looks at the values, if the digests differ
    first_difference(group, weights)    # and at every element, if those seem to agree

The sample shows a small change to many elements, and the sum a large change to few. Floats of 16
bits or more may differ by rounding. All other data, such as float8 or packed integers, may not.
"""

from __future__ import annotations

import math
import threading
import time
import zlib
from collections.abc import Callable, Container, Mapping, Sequence
from typing import NamedTuple, TypeVar

import torch
from torch import Tensor, nn

from seqsync.torch._internals.compat import unrecorded
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import read_bytes
from seqsync.torch._transport.parts import as_bytes, as_words, dense_words, parts_of

_SAMPLE = 32  # elements of each part, at least
_SMALL_BYTES = 1024  # A digest of so small a part reads all of it, which takes fewer kernels.
_CHUNK = 1 << 22  # elements that are sent at once
# The difference that counts as rounding, relative to the largest element that is compared.
_ROUNDING = {torch.float64: 3e-5, torch.float32: 3e-5, torch.float16: 2e-3, torch.bfloat16: 1.6e-2}
_SWAP_SECONDS = 5.0  # for another thread to finish a swap of blocks
_PAUSE_SECONDS = 0.05

T = TypeVar("T")
Parts = Mapping[str, Sequence[Tensor]]  # those of each weight, by its name


class WeightDifference(NamedTuple):
    """A weight that differs by more than rounding. It is equal on all ranks."""

    name: str
    text: str  # such as "parameter bias differs between rank 0 and rank 2, 3"
    excess: float  # as a multiple of what rounding explains


class _Probe(NamedTuple):
    """The values by which a part of a weight is compared."""

    elements: int
    rounding: float  # 0 if the bits must be equal
    sample: list[float]  # without rounding, only the digest
    total: float


def parts_by_name(weights: Mapping[str, Tensor]) -> Parts:
    """Returns the parts that have elements. Tied weights share their list."""
    by_id: dict[int, list[Tensor]] = {}
    for x in weights.values():
        if id(x) not in by_id:
            by_id[id(x)] = [part for part in parts_of(x) if part.numel()]
    return {name: by_id[id(x)] for name, x in weights.items()}


@unrecorded
def digests(parts: Parts, in_full: Container[str]) -> dict[str, int]:
    """Returns a digest of each weight's sample, and of all its bits if it is named in `in_full`.

    It depends neither on the device nor on the strides. The host waits once for each device.
    """
    names = []
    pieces = []
    for name, own_parts in parts.items():
        for part in own_parts:
            if part.nbytes <= _SMALL_BYTES:
                own = [(part if part.dtype in _ROUNDING else as_words(part)).flatten()]
            else:
                own = [_sample(part), *(_word_sum(part) if name in in_full else ())]
            pieces += own
            names += [name] * len(own)
    results = dict.fromkeys(parts, 0)
    for name, data in zip(names, read_bytes(pieces), strict=True):
        results[name] = zlib.crc32(data, results[name])
    return results


def _sample(x: Tensor) -> Tensor:
    """Returns evenly spaced elements. It runs for each frozen weight at each call."""
    if x.dtype not in _ROUNDING:  # it may lack operators
        x = as_words(x)
    count = x.numel()
    odd_stride = (count // _SAMPLE) | 1
    if x.is_contiguous():
        return x.as_strided((math.ceil(count / odd_stride),), (odd_stride,))
    return x.take(torch.arange(0, count, odd_stride, device=x.device))


def _word_sum(x: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the sum of the 64-bit words of `x`, which wraps around, and the bytes after them."""
    data = as_bytes(dense_words(x, x.device))
    if data.storage_offset() % 8:
        data = data.clone()
    end = len(data) // 8 * 8
    return data[:end].view(torch.int64).sum().view(1), data[end:]


def differing_names(tables: Sequence[Mapping[str, object]]) -> list[str]:
    """Returns the names that all ranks have, and for which they have different values."""
    first, *others = tables
    common = [name for name in first if all(name in other for other in others)]
    return [name for name in common if any(other[name] != first[name] for other in others)]


def is_offloaded(x: Tensor, device: torch.device) -> bool:
    """Whether `x` is a frozen weight in host memory of a model that computes on an accelerator.

    Block swapping moves those at every step, and the host would take long to read them in full.
    """
    return x.is_cpu and device.type != "cpu" and not x.requires_grad


def differences(
    group: Group, weights: Mapping[str, Tensor], known_digests: Mapping[str, int] | None = None
) -> list[WeightDifference]:
    """Returns the weights whose sample or sum differs by more than rounding. Collective."""
    suspects = _suspects(group, weights, known_digests)
    if not suspects:
        return []
    probes_by_rank = group.objects(_probes(parts_by_name(suspects)))
    found = []
    for name, x in suspects.items():
        excess = _excess([probes[name] for probes in probes_by_rank])
        if (excess > 1).any():
            found.append(_difference(group, name, x, excess))
    return found


def first_difference(group: Group, weights: Mapping[str, Tensor]) -> WeightDifference | None:
    """Like `differences`, but it overlooks no element, and so may send weights. Collective."""
    suspects = _suspects(group, weights)
    if found := differences(group, suspects):
        return found[0]
    for name, parts in parts_by_name(suspects).items():
        own = max(_excess_of_elements(group, part) for part in parts)
        excess = torch.tensor(group.objects(own), dtype=torch.float64, device="cpu")
        if (excess > 1).any():
            return _difference(group, name, suspects[name], excess)
    return None


def lasting(group: Group, find: Callable[[], T]) -> T:
    """Returns the differences that `find` finds, unless they soon go away. Collective.

    kohya's trainers swap blocks in a thread pool, and wait for each only when its layer runs. Until
    then, its memory may hold the values of another block.
    """
    deadline = None
    while found := find():
        deadline = deadline or time.monotonic() + _SWAP_SECONDS
        may_be_swapping = _has_worker_threads() and time.monotonic() < deadline
        if not group.on_any_rank(may_be_swapping):
            break
        time.sleep(_PAUSE_SECONDS)
    return found


def _has_worker_threads() -> bool:
    """Those of seqsync, of data loaders and of progress bars are daemons."""
    return sum(not thread.daemon for thread in threading.enumerate()) > 1


def _suspects(
    group: Group, weights: Mapping[str, Tensor], known_digests: Mapping[str, int] | None = None
) -> dict[str, Tensor]:
    """Returns the weights whose digests differ. Collective."""
    if group.size == 1:
        return {}
    own = known_digests or digests(parts_by_name(weights), in_full=weights)
    if not group.compare(digests=own):
        return {}
    tables = group.objects(own)
    if any(table.keys() != own.keys() for table in tables):
        return {}  # the ranks have different lists, in which one name may stand for two weights
    return {name: weights[name] for name in differing_names(tables)}


def _difference(group: Group, name: str, x: Tensor, excess: Tensor) -> WeightDifference:
    kind = "parameter" if isinstance(x, nn.Parameter) else "tensor"
    text = f"{kind} {name} differs between {name_ranks(group, excess > 1)}"
    return WeightDifference(name, text, float(excess.max()))


@unrecorded
def _excess_of_elements(group: Group, part: Tensor) -> float:
    """Returns the largest difference from the `part` of rank 0, in units of rounding. Collective.

    The probes have shown that the sizes are equal, and also all bits of a part without rounding.
    """
    if part.dtype not in _ROUNDING:
        return 0
    rounding = max(group.objects(_ROUNDING[part.dtype]))
    largest = 0.0
    difference = 0.0
    for chunk in part.flatten().split(_CHUNK):
        own = chunk.to("cpu", torch.float32).nan_to_num(0, 0, 0)
        first = own.clone()
        group.transport.broadcast(as_words(first))
        largest = max(largest, float(own.abs().max()), float(first.abs().max()))
        difference = max(difference, float((own - first).abs().max()))
    return difference / (rounding * largest) if difference else 0


@unrecorded
def _probes(parts: Parts) -> dict[str, list[_Probe]]:
    flat = [part for own_parts in parts.values() for part in own_parts]
    exact = {str(i): [x] for i, x in enumerate(flat) if x.dtype not in _ROUNDING}
    exact_digests = iter(digests(exact, in_full=exact).values())
    floats = [x for x in flat if x.dtype in _ROUNDING]
    values = iter(read_bytes([torch.cat([_sample(x), x.sum().view(1)]).double() for x in floats]))

    def probe(x: Tensor) -> _Probe:
        if x.dtype not in _ROUNDING:
            return _Probe(x.numel(), 0, [next(exact_digests)], 0)
        *sample, total = (v if math.isfinite(v) else 0 for v in memoryview(next(values)).cast("d"))
        return _Probe(x.numel(), _ROUNDING[x.dtype], sample, total)

    return {name: list(map(probe, own_parts)) for name, own_parts in parts.items()}


def _excess(probes_by_rank: list[list[_Probe]]) -> Tensor:
    """Returns for each rank how far one weight is from that of rank 0, in units of rounding."""
    first = probes_by_rank[0]
    excess = []
    for probes in probes_by_rank:
        if len(probes) == len(first):
            excess.append(max(map(_excess_of_part, first, probes), default=0))
        else:
            excess.append(math.inf)
    return torch.tensor(excess, dtype=torch.float64, device="cpu")


def _excess_of_part(a: _Probe, b: _Probe) -> float:
    if a == b:
        return 0
    if a.elements != b.elements or not (a.rounding and b.rounding):
        return math.inf
    rounding = max(a.rounding, b.rounding)
    largest = max(map(abs, a.sample + b.sample))
    in_sample = max(abs(x - y) for x, y in zip(a.sample, b.sample, strict=True))
    sum_scale = largest * math.sqrt(a.elements) + max(abs(a.total), abs(b.total))
    relative = [
        in_sample / largest if in_sample else 0,
        abs(a.total - b.total) / sum_scale if sum_scale else 0,
    ]
    return max(relative) / rounding


def name_ranks(group: Group, differs: Tensor) -> str:
    """Returns words such as "rank 0 and rank 2, 3" for the ranks that `differs` marks."""
    first = group.transport.first_rank
    others = (differs.nonzero()[:, 0] + first).tolist()
    return f"rank {first} and rank {', '.join(map(str, others))}"
