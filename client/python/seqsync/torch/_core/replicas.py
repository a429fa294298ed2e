"""Makes what all ranks hold whole equal, and checks that it stays so."""

from __future__ import annotations

import functools
import math
import random
import sys
import weakref
import zlib
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from seqsync.errors import Error, UnsupportedError, warn
from seqsync.torch._core import owners
from seqsync.torch._core.inputs import check_equal
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import checksum

_SAMPLE = 32  # elements of each parameter, beside its sum
# The difference that counts as rounding, relative to the largest element of the sample.
_ROUNDING = {torch.float64: 3e-5, torch.float32: 3e-5, torch.float16: 2e-3, torch.bfloat16: 1.6e-2}

_optimizers: weakref.WeakKeyDictionary[Optimizer, None] = weakref.WeakKeyDictionary()


def equalize(group: Group, tensors: Iterable[Tensor]) -> None:
    """Gives every rank the values of rank 0. A lazy tensor has none before its first call."""
    tensors = [x for x in tensors if not (nn.parameter.is_lazy(x) or x.is_meta)]
    if not tensors:
        return
    shapes = {"the shapes of the model's parameters": repr([(x.shape, x.dtype) for x in tensors])}
    check_equal(group, shapes, "build the same model on every rank")
    for x in tensors:
        _broadcast(group, x)
        if isinstance(x, nn.Parameter):
            mark_equal(x)


def mark_equal(parameter: nn.Parameter) -> None:
    """Keeps later steps from overwriting `parameter` with the values of rank 0."""
    parameter._seqsync_equal = True  # type: ignore[attr-defined]


def check_not_lazy(module: nn.Module, user: str) -> None:
    """Refuses lazy tensors, for a `user` that needs their values before the first call."""
    for name, x in (*module.named_parameters(), *module.named_buffers()):
        if nn.parameter.is_lazy(x):
            raise UnsupportedError(
                f"{name} is lazy, but its values must exist for {user}; call the model once first"
            )


def _broadcast(group: Group, x: Tensor) -> None:
    if x.layout != torch.strided:  # ranks may have different numbers of elements
        first = group.objects(x.detach().cpu() if group.rank == 0 else None)[0]
        with torch.no_grad():
            if x.layout != torch.sparse_coo:
                x.resize_as_sparse_(first.to(x.device))
            x.copy_(first)
        return
    if 0 in x.stride() and x.numel():  # an expanded tensor cannot be written as a whole
        x = x.detach()[tuple(slice(None if stride else 1) for stride in x.stride())]
    group.transport.broadcast(x)


def equalize_rng(group: Group, device: torch.device) -> None:
    """Gives every rank the random state of rank 0, whose module is on `device`."""
    numpy = sys.modules.get("numpy")
    gpu = device if device.type == "cuda" else None
    has_gpu = group.rank == 0 and torch.cuda.is_initialized()
    on_gpu = torch.cuda.get_rng_state(gpu or "cuda").tolist() if has_gpu else None
    seed, on_gpu = group.objects((torch.initial_seed(), on_gpu))[0]
    if seed != torch.initial_seed():
        torch.manual_seed(seed)  # which also seeds accelerators that rank 0 has not used yet
    if on_gpu and group.rank:  # the script may not have chosen this rank's GPU yet
        torch.cuda.init()  # or a deferred seed would come last
        state = torch.tensor(on_gpu, dtype=torch.uint8, device="cpu")
        torch.cuda.set_rng_state_all([state] * torch.cuda.device_count())
    state = torch.get_rng_state()
    group.transport.broadcast(state)
    torch.set_rng_state(state)
    states = random.getstate(), numpy.random.get_state() if numpy else None
    python_state, numpy_state = group.objects(states if group.rank == 0 else None)[0]
    random.setstate(python_state)
    if numpy and numpy_state:
        numpy.random.set_state(numpy_state)


@functools.cache
def watch_optimizers() -> None:
    register_optimizer_step_post_hook(lambda optimizer, *_: _optimizers.setdefault(optimizer))


def outside(number: int, p: Tensor) -> str:
    """A name for a parameter that has none here."""
    return f"number {number} outside the parallelized module, of shape {tuple(p.shape)},"


def check_trainable(group: Group, parameters: Mapping[str, nn.Parameter]) -> None:
    """Or the gradients of different parameters of one size would be averaged."""
    digests = group.numbers(zlib.crc32(bytes(p.requires_grad for p in parameters.values())))
    if any(digest != digests[0] for digest in digests):
        flags = {f"requires_grad of {name}": p.requires_grad for name, p in parameters.items()}
        check_equal(group, flags, "make it equal on every rank", "SCHEMA_MISMATCH")


def check_parameters(group: Group, parameters: Mapping[str, nn.Parameter]) -> None:
    """Raises on every rank if a parameter differs between ranks by more than rounding."""
    if difference := _difference(group, parameters):
        remedy = "load checkpoints, swap weights and step the optimizer on every rank"
        raise Error(f"{difference}; {remedy}", "PARAMETER_MISMATCH")


def check_outside(group: Group, own: Iterable[Tensor], per_rank: bool) -> None:
    """Looks for trained parameters that differ between ranks and that nothing averages.

    They are an error if one optimizer has them and some of `own`, and ranks have their own samples.
    Otherwise they may be meant to differ, and draw a warning.
    """
    ids = set(map(id, own))
    held: dict[bool, list[Tensor]] = {True: [], False: []}
    for optimizer in list(_optimizers):
        trained = [p for each in optimizer.param_groups for p in each["params"]]
        others = [p for p in trained if id(p) not in ids]
        is_shared = len(others) < len(trained)
        held[per_rank and is_shared] += others
    for is_error in (True, False) if per_rank else (False,):
        named = {outside(i, p): p for i, p in enumerate(owners.without_owner(held[is_error]))}
        if difference := _difference(group, named):
            text = f"{difference}; parallelize a module that contains it, so that it stays equal"
            if is_error:
                raise Error(text, "PARAMETER_MISMATCH")
            warn(text)


@torch.no_grad()
def _difference(group: Group, parameters: Mapping[str, nn.Parameter]) -> str | None:
    """Names the first parameter that differs, if all ranks have the same list of them.

    The sample shows a small change to many elements, and the sum a large change to few.
    """
    named = {
        name: p
        for name, p in parameters.items()
        if type(p) is nn.Parameter and p.dtype in _ROUNDING and p.numel() and not p.is_meta
        if p.layout == torch.strided
    }
    if group.size == 1:
        return None
    parts = []
    for p in named.values():
        parts += [p.flatten()[:: p.numel() // _SAMPLE | 1], p.sum().view(1)]
    mine = torch.cat([x.to(parts[0].device) for x in parts] or [torch.zeros(0, device="cpu")])
    mine = mine.cpu().double().nan_to_num(0, 0, 0)
    sizes = zlib.crc32(repr([p.numel() for p in named.values()]).encode())
    lists, digests = map(set, zip(*group.numbers(sizes, checksum(mine)), strict=True))
    if len(lists) > 1 or len(digests) == 1:
        return None
    columns = group.gather(mine[None], [1] * group.size).split([len(x) for x in parts], 1)
    for (name, p), sample, total in zip(named.items(), columns[::2], columns[1::2], strict=True):
        step = _ROUNDING[p.dtype]
        largest = sample.abs().max()
        differs = ((sample - sample[0]).abs() > step * largest).any(1)
        scale = largest * math.sqrt(p.numel()) + total.abs().max()
        differs |= (total - total[0]).abs()[:, 0] > step * scale
        if differs.any():
            return f"parameter {name} differs between {_named(group, differs)}"
    return None


def _named(group: Group, differs: Tensor) -> str:
    first = group.transport.first_rank
    others = (differs.nonzero()[:, 0] + first).tolist()
    return f"rank {first} and rank {', '.join(map(str, others))}"


def summary(grad: Tensor) -> Tensor:
    """The norm of `grad` and three sums of its elements, relative to their rounding."""
    flat = grad.detach().flatten().to(torch.float32 if grad.itemsize > 4 else grad.dtype)
    sums = [flat[::stride].sum(dtype=torch.float32) for stride in (1, 3, 7)]
    rounding = 1e-3 if grad.itemsize >= 4 else 5e-2
    return torch.stack([flat.norm(dtype=torch.float32) * rounding, *sums]).cpu()


def check_output_gradients(group: Group, mine: Tensor) -> None:
    """Warns if ranks that share a batch have different `summary`s of its outputs' gradients."""
    rows = group.gather(mine[None], [1] * group.size)
    limit = rows[:, 0].max() + 1e-3 * rows[0, 1:].abs()
    differs = ((rows[:, 1:] - rows[0, 1:]).abs() > limit).any(1)
    if differs.any():
        warn(
            f"{_named(group, differs)} compute different losses from the same outputs, and the "
            "model gets the mean of their gradients; if a module beside it was built without a "
            "seed, parallelize a module that contains both, or build it after parallelize"
        )
