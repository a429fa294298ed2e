"""Finds the weights that differ between ranks, without sending them.

Usually the ranks agree bit for bit, and one number from each shows that:

    digest(weights, device)             # a hash of all their bytes
    compare(group, weights, device, []) # names those whose hashes differ
    differences(group, weights, device) # leaves out those whose elements differ only by rounding

Floats of 16 bits or more may differ by rounding. All other data, such as float8 or packed integers,
may not.

Note [Offloaded weights]
Block swapping keeps gigabytes of frozen weights in host memory, which would take seconds to read
for each call. The log of operands hashes such a weight when an operator gets it, on the GPU. So the
ranks compare only a sample of it before the call, which shows another set of weights. They read all
of a weight that no operator has got yet, since the model may use a copy of it.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Container, Mapping, Sequence
from typing import NamedTuple, TypeVar

import torch
from torch import Tensor, nn

from seqsync.torch._internals.compat import unrecorded
from seqsync.torch._transport import hashes
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import Download
from seqsync.torch._transport.parts import as_words, parts_of

_SAMPLE = 32  # elements of each part of an offloaded weight, at least
_SMALL_BYTES = 1024  # The sample of so small a part has all of it.
_CHUNK = 1 << 22  # elements that are sent at once
# The difference that counts as rounding, relative to the largest element that is compared.
_ROUNDING = {torch.float64: 3e-5, torch.float32: 3e-5, torch.float16: 2e-3, torch.bfloat16: 1.6e-2}
_SWAP_SECONDS = 5.0  # for another thread to finish a swap of blocks
_PAUSE_SECONDS = 0.05

T = TypeVar("T")
Named = Mapping[str, Tensor]


class WeightDifference(NamedTuple):
    """A weight that differs by more than rounding. It is equal on all ranks."""

    name: str
    text: str  # such as "parameter bias differs between rank 0 and rank 2, 3"
    excess: float  # as a multiple of what rounding explains


class HashedWeights(NamedTuple):
    """Holds names of weights that all ranks have. It is equal on all ranks."""

    hashed: set[str]  # all that were read in full
    differing: list[str]  # those of them that differ


def offloaded(weights: Named, device: torch.device) -> list[str]:
    """Names the frozen weights in host memory, if the model computes on an accelerator."""
    if device.type == "cpu":
        return []
    return [name for name, x in weights.items() if x.is_cpu and not x.requires_grad]


def digest(weights: Named, device: torch.device, sampled: Container[str] = ()) -> int:
    """Returns one hash of all `weights`, in which only a sample stands for the `sampled` ones.

    It is computed on `device`, and depends neither on where the weights lie nor on their strides.
    """
    return start_digest(weights, device, sampled)()


@unrecorded
def start_digest(
    weights: Named, device: torch.device, sampled: Container[str] = ()
) -> Callable[[], int]:
    """Returns a function that waits for the `digest`. The host may do other work until then."""
    names = {id(x): name for name, x in reversed([*weights.items()])}  # of tied ones, the first
    whole = []
    samples: list[Tensor] = []
    for name, x in weights.items():
        if names[id(x)] != name:
            continue
        if name in sampled:
            samples += map(_sample, parts_of(x))
        else:
            whole += parts_of(x)
    known = tuple(x.shape for x in whole), hashes.on_host(samples)
    if device.type == "cuda" and whole:
        download = Download(hashes.on_gpu(whole, device))
        return lambda: hash((known, int(download.wait())))
    result = hash((known, hashes.on_host(whole)))
    return lambda: result


def _sample(x: Tensor) -> Tensor:
    """Returns evenly spaced elements."""
    if x.nbytes <= _SMALL_BYTES:
        return x
    x = as_words(x)  # Its dtype may lack operators.
    count = x.numel()
    odd_stride = (count // _SAMPLE) | 1
    if x.is_contiguous():
        return x.as_strided((math.ceil(count / odd_stride),), (odd_stride,))
    return x.take(torch.arange(0, count, odd_stride, device=x.device))


def compare(
    group: Group,
    weights: Named,
    device: torch.device,
    sampled: Sequence[str],
    started: Callable[[], int] | None = None,
    settle: Callable[[], None] = lambda: None,
) -> HashedWeights:
    """Compares the bits of `weights`. Usually that takes one message. Collective.

    Args:
        sampled: Names the weights of which a sample suffices.
        started: The result of `start_digest` for the same arguments.
        settle: Lets a block swapper finish, whose memory holds another block until then.
    """
    started = started or start_digest(weights, device, set(sampled))
    own = list(weights), sampled, started()
    if not group.compare(weights=own):
        return HashedWeights(weights.keys() - sampled, [])

    # The ranks may have other names, or offload other weights.
    settle()
    names, all_sampled = zip(*group.objects((list(weights), sampled)), strict=True)
    common = set.intersection(*map(set, names))
    unread = common & set().union(*all_sampled)
    weights = {name: weights[name] for name in names[0] if name in common}
    if not group.compare(weights=digest(weights, device, unread)):
        return HashedWeights(common - unread, [])
    digests = {name: digest({name: x}, device) for name, x in weights.items()}
    return HashedWeights(common, differing_names(group.objects(digests)))


def differing_names(tables: Sequence[Mapping[str, object]]) -> list[str]:
    """Returns the names that all ranks have, and for which they have different values."""
    first, *others = tables
    common = [name for name in first if all(name in other for other in others)]
    return [name for name in common if any(other[name] != first[name] for other in others)]


def differences(
    group: Group, weights: Named, device: torch.device, sampled: Sequence[str] = ()
) -> list[WeightDifference]:
    """Returns the weights in which an element differs by more than rounding. Collective."""
    if group.size == 1:
        return []
    found = []
    for name in compare(group, weights, device, sampled).differing:
        excess = _excess(group, parts_of(weights[name]), device)
        if (excess > 1).any():
            found.append(_difference(group, name, weights[name], excess))
    return found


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


def _difference(group: Group, name: str, x: Tensor, excess: Tensor) -> WeightDifference:
    kind = "parameter" if isinstance(x, nn.Parameter) else "tensor"
    text = f"{kind} {name} differs between {name_ranks(group, excess > 1)}"
    return WeightDifference(name, text, float(excess.max()))


@unrecorded
def _excess(group: Group, parts: list[Tensor], device: torch.device) -> Tensor:
    """Returns for each rank how far a weight is from that of rank 0, in units of rounding."""
    floats = [x for x in parts if x.dtype in _ROUNDING]
    exact = hashes.on_host(x for x in parts if x.dtype not in _ROUNDING)
    outlines = group.objects((exact, [x.numel() for x in floats]))
    if outlines.count(outlines[0]) < group.size:
        excess = [0 if outline == outlines[0] else math.inf for outline in outlines]
    else:
        excess = group.objects(
            max((_excess_of_floats(group, x, device) for x in floats), default=0)
        )
    return torch.tensor(excess, dtype=torch.float64, device="cpu")


def _excess_of_floats(group: Group, part: Tensor, device: torch.device) -> float:
    """Returns the largest difference from the `part` of rank 0, in units of rounding."""
    rounding = max(group.objects(_ROUNDING[part.dtype]))
    largest = 0.0
    difference = 0.0
    for chunk in part.flatten().split(_CHUNK) if part.numel() else ():
        own = chunk.to(device, torch.float32).nan_to_num(0, 0, 0)
        first = own.clone()
        group.transport.broadcast(as_words(first))
        largest = max(largest, float(own.abs().max()), float(first.abs().max()))
        difference = max(difference, float((own - first).abs().max()))
    return difference / (rounding * largest) if difference else 0


def name_ranks(group: Group, differs: Tensor) -> str:
    """Returns words such as "rank 0 and rank 2, 3" for the ranks that `differs` marks."""
    first = group.transport.first_rank
    others = (differs.nonzero()[:, 0] + first).tolist()
    return f"rank {first} and rank {', '.join(map(str, others))}"
