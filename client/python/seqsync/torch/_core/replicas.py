"""Makes what all ranks hold whole equal, and checks that it stays so.

Ranks that compute parts of one sequence with different weights give wrong numbers and no error.
A script gets there easily:

    if rank() == 0:
        model.load_state_dict(checkpoint)

Comparing all elements would be slow, so the ranks compare a sample and the sum of each parameter.
"""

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
from torch.optim.optimizer import Optimizer

from seqsync import _patches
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
    """Overwrites `x` with the values of rank 0. Collective."""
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
    _equalize_seed_and_gpu_rng(group, device)

    state = torch.get_rng_state()
    group.transport.broadcast(state)
    torch.set_rng_state(state)

    states = random.getstate(), numpy.random.get_state() if numpy else None
    python_state, numpy_state = group.objects(states if group.rank == 0 else None)[0]
    random.setstate(python_state)
    if numpy and numpy_state:
        numpy.random.set_state(numpy_state)


def _equalize_seed_and_gpu_rng(group: Group, device: torch.device) -> None:
    gpu_state = None
    if group.rank == 0 and torch.cuda.is_initialized():
        gpu_state = torch.cuda.get_rng_state(device if device.type == "cuda" else "cuda").tolist()
    seed, gpu_state = group.objects((torch.initial_seed(), gpu_state))[0]
    if seed != torch.initial_seed():
        torch.manual_seed(seed)  # which also seeds accelerators that rank 0 has not used yet
    if gpu_state and group.rank != 0:
        torch.cuda.init()  # or a deferred seed would come last
        state = torch.tensor(gpu_state, dtype=torch.uint8, device="cpu")
        # The script may not have chosen this rank's GPU yet.
        torch.cuda.set_rng_state_all([state] * torch.cuda.device_count())


@functools.cache
def watch_optimizers() -> None:
    """Has every optimizer that steps recorded, for `check_outside`."""
    _patches.global_optimizer_hook(lambda optimizer, *_: _optimizers.setdefault(optimizer))


def outside(number: int, p: Tensor) -> str:
    """Returns a name for a parameter that has none in the parallelized module."""
    return f"number {number} outside the parallelized module, of shape {tuple(p.shape)},"


def check_trainable(group: Group, parameters: Mapping[str, nn.Parameter]) -> None:
    """Raises on every rank unless all train the same parameters.

    Otherwise the gradients of different parameters of one size would be averaged.
    """
    digests = group.numbers(zlib.crc32(bytes(p.requires_grad for p in parameters.values())))
    if any(digest != digests[0] for digest in digests):
        flags = {f"requires_grad of {name}": p.requires_grad for name, p in parameters.items()}
        check_equal(group, flags, "make it equal on every rank", "SCHEMA_MISMATCH")


def check_parameters(group: Group, parameters: Mapping[str, nn.Parameter]) -> None:
    """Raises on every rank if a parameter differs between ranks by more than rounding."""
    if difference := _difference(group, parameters):
        remedy = "load checkpoints, swap weights and step the optimizer on every rank"
        raise Error(f"{difference}; {remedy}", "PARAMETER_MISMATCH")


def check_outside(group: Group, inside: Iterable[Tensor], per_rank: bool) -> None:
    """Looks for trained parameters that differ between ranks and that nothing averages.

    They are an error if one optimizer has them and some of `inside`, and ranks have their own
    samples. Otherwise they may be meant to differ, and draw a warning.
    """
    inside_ids = set(map(id, inside))
    must_agree: list[Tensor] = []
    may_differ: list[Tensor] = []
    for optimizer in list(_optimizers):
        trained = [p for param_group in optimizer.param_groups for p in param_group["params"]]
        others = [p for p in trained if id(p) not in inside_ids]
        is_shared = len(others) < len(trained)
        if per_rank and is_shared:
            must_agree += others
        else:
            may_differ += others

    if per_rank:
        if message := _outside_difference(group, must_agree):
            raise Error(message, "PARAMETER_MISMATCH")
    if message := _outside_difference(group, may_differ):
        warn(message)


def warn_of_unaveraged() -> None:
    """Warns of trained parameters that nothing averages, where the groups cannot compare them."""
    groups = [group for optimizer in list(_optimizers) for group in optimizer.param_groups]
    if unowned := owners.without_owner(p for group in groups for p in group["params"]):
        warn(
            f"parameter {outside(0, unowned[0])} is not averaged over the groups of cp_size; "
            "unless the script averages it, parallelize a module that contains it"
        )


def _outside_difference(group: Group, parameters: list[Tensor]) -> str | None:
    """Returns a message if one of `parameters` differs and nothing averages it. Collective."""
    named = {outside(i, p): p for i, p in enumerate(owners.without_owner(parameters))}
    if difference := _difference(group, named):
        return f"{difference}; parallelize a module that contains it, so that it stays equal"
    return None


@torch.no_grad()
def _difference(group: Group, parameters: Mapping[str, nn.Parameter]) -> str | None:
    """Names the first parameter that differs, if all ranks have the same list of them.

    The sample shows a small change to many elements, and the sum a large change to few.
    """
    named = {name: p for name, p in parameters.items() if _is_comparable(p)}
    if group.size == 1:
        return None
    probes = []  # the sample and the sum of each parameter, in turn
    for p in named.values():
        odd_stride = (p.numel() // _SAMPLE) | 1
        probes.append(p.flatten()[::odd_stride])
        probes.append(p.sum().view(1))
    local = _join_on_host(probes)

    # Usually the ranks agree bit for bit, and two numbers from each show that.
    sizes = zlib.crc32(repr([p.numel() for p in named.values()]).encode())
    all_sizes, all_checksums = zip(*group.numbers(sizes, checksum(local)), strict=True)
    if len(set(all_sizes)) > 1 or len(set(all_checksums)) == 1:
        return None

    columns = group.gather(local[None], [1] * group.size).split([len(x) for x in probes], 1)
    for (name, p), samples, sums in zip(named.items(), columns[::2], columns[1::2], strict=True):
        differs = _exceeds_rounding(p, samples, sums)
        if differs.any():
            return f"parameter {name} differs between {_name_ranks(group, differs)}"
    return None


def _is_comparable(p: nn.Parameter) -> bool:
    if type(p) is not nn.Parameter or p.dtype not in _ROUNDING:
        return False
    return p.numel() > 0 and not p.is_meta and p.layout == torch.strided


def _join_on_host(probes: list[Tensor]) -> Tensor:
    """Returns `probes` end to end as finite float64 values, with one copy to the CPU."""
    if not probes:
        return torch.zeros(0, dtype=torch.float64, device="cpu")
    device = probes[0].device
    return torch.cat([x.to(device) for x in probes]).cpu().double().nan_to_num(0, 0, 0)


def _exceeds_rounding(p: nn.Parameter, samples: Tensor, sums: Tensor) -> Tensor:
    """Returns for each rank whether its row of `samples` or `sums` differs from that of rank 0."""
    rounding = _ROUNDING[p.dtype]
    largest = samples.abs().max()
    sample_differs = ((samples - samples[0]).abs() > rounding * largest).any(1)
    sum_scale = largest * math.sqrt(p.numel()) + sums.abs().max()
    sum_differs = (sums - sums[0]).abs()[:, 0] > rounding * sum_scale
    return sample_differs | sum_differs


def _name_ranks(group: Group, differs: Tensor) -> str:
    """Returns words such as "rank 0 and rank 2, 3" for the ranks that `differs` marks."""
    first = group.transport.first_rank
    others = (differs.nonzero()[:, 0] + first).tolist()
    return f"rank {first} and rank {', '.join(map(str, others))}"


def summary(grad: Tensor, has_rounded_inputs: bool) -> Tensor:
    """Returns four numbers: how far rounding may change a sum over `grad`, and three such sums."""
    flat = grad.detach().flatten().to(torch.float32 if grad.itemsize > 4 else grad.dtype)
    sums = [flat[::stride].sum(dtype=torch.float32) for stride in (1, 3, 7)]
    # The target of a loss may come from the same encoder as the inputs.
    rounding = 1e-3 if grad.itemsize >= 4 and not has_rounded_inputs else 5e-2
    return torch.stack([flat.norm(dtype=torch.float32) * rounding, *sums]).cpu()


def check_output_gradients(group: Group, local: Tensor) -> None:
    """Warns if ranks that share a batch have different `summary`s of its outputs' gradients."""
    rows = group.gather(local[None], [1] * group.size)
    roundings = rows[:, 0]
    sums = rows[:, 1:]
    limit = roundings.max() + 1e-3 * sums[0].abs()
    differs = ((sums - sums[0]).abs() > limit).any(1)
    if differs.any():
        warn(
            f"{_name_ranks(group, differs)} compute different losses from the same outputs, and "
            "the model gets the mean of their gradients; if a module beside it was built without a "
            "seed, parallelize a module that contains both, or build it after parallelize"
        )
